"""The tables and the kinds of request whose CPU time `regression` compares."""

import itertools
import json
import random
import urllib.parse
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import hourly

ROUNDS = 10
CALLERS = 32
KEYS = 1000
ROWS_PER_KEY = 100
KEYS_PER_GET = 8
BATCH_ROWS = 100
LOAD_BATCH_VALUES = 40_000
WIDE_COLUMNS = 400
REPEATED_WIDE_KEYS = 64
# The rounds and their warm-up together read each of these keys once.
WIDE_KEYS = (ROUNDS + 1) * CALLERS * KEYS_PER_GET
# Multiplying by this prime permutes the keys, so that consecutive requests do not read neighboring rows.
KEY_STRIDE = 7919

Row = list[object]


class Request(NamedTuple):
    """An HTTP request for a path below its table, and a check of the response."""

    method: str
    path: str
    body: bytes | None
    is_correct: Callable[[dict[str, Any]], bool]


class Kind(NamedTuple):
    """A kind of request. `request` takes a sequence number that never repeats within a table."""

    request: Callable[[int], Request]
    requests_per_round: int
    # The CPU time is reported per key or per row, of which each request has this many.
    items_per_request: int = 1


class Table(NamedTuple):
    """The columns after the key and the time, the initial rows, and the kinds of request by name."""

    columns: dict[str, str]
    rows: Callable[[], Iterator[Row]]
    kinds: dict[str, Kind]


def key(number: int, keys: int = KEYS) -> str:
    """Returns a key. Any `keys` consecutive numbers yield every key once."""
    return f"k{number * KEY_STRIDE % keys}"


def event(number: int) -> Row:
    """Returns a row of a narrow table, in which all keys grow concurrently."""
    step = number // KEYS
    return [key(number), hourly.START_MS + step * hourly.STEP_MS, number * KEY_STRIDE % 9973 / 100, f"shop-{step % 10}"]


def _events() -> Iterator[Row]:
    return map(event, range(KEYS * ROWS_PER_KEY))


def _wide_rows() -> Iterator[Row]:
    generator = random.Random(1)
    for number in range(WIDE_KEYS):
        draws = generator.choices(range(1000), k=WIDE_COLUMNS)
        values = [f"class-{draw % 20}" if column % 2 else draw / 1000 for column, draw in enumerate(draws)]
        yield [f"k{number}", hourly.START_MS, *values]


def _readings() -> Iterator[Row]:
    batches = map(hourly.readings, range(0, hourly.ROWS, hourly.BATCH))
    return (["k0", *reading] for reading in itertools.chain.from_iterable(batches))


def _read(expected_rows: int, **query: object) -> Request:
    path = f"rows?{urllib.parse.urlencode(query, doseq=True)}"
    return Request("GET", path, None, lambda response: len(response["rows"]) == expected_rows)


def _get(number: int, keys: int) -> Request:
    selected = [key(number * KEYS_PER_GET + offset, keys) for offset in range(KEYS_PER_GET)]
    return _read(KEYS_PER_GET, key=selected, newest="true")


def _count(number: int) -> Request:
    return Request("GET", f"count?key={key(number)}", None, lambda response: response["count"] == ROWS_PER_KEY)


def put(rows: list[Row], *, if_absent: bool = False, existed: bool = False) -> Request:
    """Returns a put. `existed` is whether the response must report that all rows were already stored."""

    def is_correct(response: dict[str, Any]) -> bool:
        return response["stored"] == len(rows) and response.get("existed", False) == existed

    return Request("POST", "rows?if_absent=true" if if_absent else "rows", json.dumps(rows).encode(), is_correct)


def initial_puts(table: Table) -> Iterator[Request]:
    """Returns the puts that load a table."""
    rows = table.rows()
    while batch := list(itertools.islice(rows, LOAD_BATCH_VALUES // (len(table.columns) + 2))):
        yield put(batch)


def _stored_batch(number: int) -> list[Row]:
    """Returns rows from the newer half of the initial rows, which no deletion reaches."""
    half = KEYS * ROWS_PER_KEY // 2
    return [event(half + (number * BATCH_ROWS + offset) % half) for offset in range(BATCH_ROWS)]


def _new_batch(number: int) -> list[Row]:
    return [event(KEYS * ROWS_PER_KEY + number * BATCH_ROWS + offset) for offset in range(BATCH_ROWS)]


def _compare_and_set(number: int) -> Request:
    """Appends the next row of a key. The keys take turns, so the expected row is the one from the previous turn."""
    new = KEYS * ROWS_PER_KEY + number
    body = json.dumps({"expected": event(new - KEYS), "row": event(new)}).encode()
    return Request("PUT", "rows", body, lambda response: response["stored"] == 1)


def _delete(number: int) -> Request:
    row_key, time, *_ = event(number)
    return Request("DELETE", f"rows?key={row_key}&from={time}&to={time}", None, lambda response: response["code"] == 0)


EVENT_COLUMNS = {"amount": "double", "shop": "string"}
TABLES = {
    "events": Table(
        EVENT_COLUMNS,
        _events,
        {
            "get-narrow": Kind(lambda number: _get(number, KEYS), 2 * CALLERS, KEYS_PER_GET),
            "scan-narrow": Kind(lambda number: _read(ROWS_PER_KEY, key=key(number)), 2 * CALLERS),
            "scan-filtered": Kind(lambda number: _read(10, key=key(number), where="shop = 'shop-3'"), 2 * CALLERS),
            "count": Kind(_count, 4 * CALLERS),
            "traverse": Kind(lambda _: _read(5000, limit=5000), 1, 5000),
            "aggregate-key": Kind(lambda number: _read(1, key=key(number), avg="amount"), 2 * CALLERS),
            "group-by": Kind(lambda _: _read(10, by="shop", avg="amount"), 1),
        },
    ),
    "wide": Table(
        {f"f{column}": "string" if column % 2 else "double" for column in range(WIDE_COLUMNS)},
        _wide_rows,
        {
            "get-wide-once": Kind(lambda number: _get(number, WIDE_KEYS), CALLERS, KEYS_PER_GET),
            "get-wide-repeated": Kind(lambda number: _get(number, REPEATED_WIDE_KEYS), CALLERS, KEYS_PER_GET),
        },
    ),
    "readings": Table(
        {"celsius": "double"},
        _readings,
        {"hourly-averages": Kind(lambda _: _read(720, key="k0", every="1h", avg="celsius"), 2)},
    ),
    "imported": Table(
        EVENT_COLUMNS,
        _events,
        {
            "if-absent-stored": Kind(
                lambda number: put(_stored_batch(number), if_absent=True, existed=True), 16, BATCH_ROWS
            ),
            "if-absent-new": Kind(lambda number: put(_new_batch(number), if_absent=True), 16, BATCH_ROWS),
        },
    ),
    "changed": Table(
        EVENT_COLUMNS,
        _events,
        {"compare-and-set": Kind(_compare_and_set, 2 * CALLERS), "delete": Kind(_delete, 2 * CALLERS)},
    ),
}

# The arguments of `stela bench` for the kinds that use the native protocol and three replicas.
NATIVE_KINDS = {
    "put": ["put"],
    "put-pipelined": ["put", "--pipeline=16", "--option=sync=interval:1000"],
    "put-batched": ["put", "--batch=16"],
    "get": ["get", f"--rows={ROWS_PER_KEY}"],
    "scan": ["scan"],
}
