"""After any generated write, through any interface, the reply claims exactly the change of an independent model."""

import json
import random
import re
import subprocess
import time
import urllib.error
import urllib.request
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Any, NamedTuple

import pandas as pd
import pytest
from conftest import STELA, Cluster

import stela

DB = "true_replies"
KEYS = ["a", "b", "c"]
TTL_MINUTES = 60
REQUESTS = 60
EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


class Row(NamedTuple):
    """A row as its writer knows it, with a time in microseconds."""

    key: str
    micros: int
    value: int

    def stored(self) -> tuple[str, int, int]:
        """Return the row as the table has it."""
        return self.key, self.micros // 1000, self.value

    def time(self) -> datetime:
        """Return the exact time."""
        return EPOCH + timedelta(microseconds=self.micros)


class Put(NamedTuple):
    """A request to store rows."""

    rows: list[Row]
    if_absent: bool = False
    once: str | None = None


class Counts(NamedTuple):
    """What a put has done with its rows."""

    added: int = 0
    replaced: int = 0
    skipped: int = 0
    expired: int = 0


@dataclass
class Model:
    """The rows that a table must have."""

    replaces: bool
    cutoff_micros: int
    rows: list[tuple[str, int, int]] = field(default_factory=list)
    #: The first request with each idempotency key.
    keyed_puts: dict[str, Put] = field(default_factory=dict)

    def put(self, put: Put) -> Counts | None:
        """Apply a put. Return None if it must be rejected."""
        first = self.keyed_puts.get(put.once or "")
        if first and [row.stored() for row in first.rows] != [row.stored() for row in put.rows]:
            return None
        if put.once:
            self.keyed_puts[put.once] = put

        outcomes = [self._put_row(row, put.if_absent, is_repeated=first is not None) for row in put.rows]
        return Counts(*(outcomes.count(name) for name in Counts._fields))

    def _put_row(self, row: Row, if_absent: bool, is_repeated: bool) -> str:
        stored = row.stored()
        if row.micros < self.cutoff_micros:
            return "expired"
        if is_repeated or (if_absent and stored in self.rows):
            return "skipped"

        earlier = [other for other in self.rows if self.replaces and other[:2] == stored[:2]]
        self.rows = [other for other in self.rows if other not in earlier] + [stored]
        return "replaced" if earlier else "added"

    def delete(self, key: str, start: int, end: int) -> None:
        """Delete a time range of a key."""
        self.rows = [row for row in self.rows if row[0] != key or not start <= row[1] < end]


@dataclass
class Writer:
    """Writes to one table through each interface, and returns the counts that the replies claim."""

    cluster: Cluster
    table: stela.Table

    def request(self, method: str, path: str, body: str, headers: dict[str, str]) -> tuple[int, Any]:
        """Send an HTTP request, and return the status and the body of its response."""
        url = f"http://{self.cluster.nameservers.split(',')[0]}{path}"
        try:
            with urllib.request.urlopen(urllib.request.Request(url, body.encode(), headers, method=method)) as response:
                return response.status, json.loads(response.read() or "{}")
        except urllib.error.HTTPError as error:
            return error.code, json.load(error)

    @property
    def path(self) -> str:
        """The path of the table."""
        return f"/dbs/{DB}/tables/{self.table.name}"

    def python_rows(self, put: Put) -> Counts | None:
        """Put tuples."""
        return self._python(put, [(row.key, row.time(), row.value) for row in put.rows])

    def python_frame(self, put: Put) -> Counts | None:
        """Put a data frame."""
        return self._python(
            put, pd.DataFrame([(row.key, row.time(), row.value) for row in put.rows], columns=list("ktv"))
        )

    def _python(self, put: Put, rows: Any) -> Counts | None:
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", stela.PrecisionWarning)
                result = self.table.put_all(rows, if_absent=put.if_absent, once=put.once)
        except stela.NotStoredError:
            return None
        return _claimed(put, {"stored": int(result), **vars(result)})

    def http(self, put: Put) -> Counts | None:
        """Post JSON."""
        rows = [[row.key, row.time().isoformat(), row.value] for row in put.rows]
        path = f"{self.path}/rows?if_absent={str(put.if_absent).lower()}"
        return _claimed(put, self.request("POST", path, json.dumps(rows), _headers(put))[1])

    def openmldb(self, put: Put) -> Counts | None:
        """Use OpenMLDB's route, which has no condition."""
        rows = [[row.key, row.time().isoformat(), row.value] for row in put.rows]
        return _claimed(put, self.request("PUT", self.path, json.dumps({"value": rows}), _headers(put))[1])

    def import_csv(self, put: Put) -> Counts:
        """Import CSV from standard input."""
        text = "k,t,v\n" + "".join(f"{row.key},{row.time().isoformat()},{row.value}\n" for row in put.rows)
        command = [STELA, "import", f"--nameservers={self.cluster.nameservers}", f"--table={DB}.{self.table.name}"]
        summary = subprocess.run(command, input=text, capture_output=True, text=True, check=True).stdout

        def count(label: str) -> int:
            return sum(map(int, re.findall(rf"(\d+) {label}", summary)))

        assert count("with rounded times") == _rounded(put)
        replaced, expired = count("replaced"), count("already expired")
        return Counts(count("rows? stored") - replaced, replaced, 0, expired)

    def line_protocol(self, put: Put) -> int:
        """Return the number of dropped lines, which is all that this protocol reports."""
        lines = "\n".join(f"{self.table.name},k={row.key} v={row.value}i {row.micros}" for row in put.rows)
        status, reply = self.request("POST", f"/write?db={DB}&precision=us", lines, {})
        return 0 if status == 204 else int(re.findall(r"dropped=(\d+)", reply["error"])[0])

    def delete(self, key: str, start: int, end: int, is_in_body: bool) -> bool:
        """Return whether the reply claims that the range is deleted."""
        bounds = f"start={start}&end={end}"
        path = f"{self.path}/rows?k={key}" + ("" if is_in_body else f"&{bounds}")
        return self.request("DELETE", path, bounds if is_in_body else "", {})[0] == 200


def _headers(put: Put) -> dict[str, str]:
    return {"Idempotency-Key": put.once} if put.once else {}


def _rounded(put: Put) -> int:
    return sum(row.micros % 1000 != 0 for row in put.rows)


def _claimed(put: Put, reply: dict[str, Any]) -> Counts | None:
    if reply.get("code", 0) != 0:
        assert reply["stored"] == 0
        return None

    # A reply without these counts claims that all rows are new.
    counts = Counts(reply.get("added", reply["stored"]), *(reply.get(name, 0) for name in Counts._fields[1:]))
    assert reply["stored"] == len(put.rows) - counts.expired
    assert reply.get("rounded", 0) == _rounded(put)
    return counts


@dataclass
class Generator:
    """Generates requests that often meet the rows and the idempotency keys of earlier ones."""

    random: random.Random
    now_ms: int

    def row(self) -> Row:
        """Return a row, which may have expired."""
        age_ms = 2 * TTL_MINUTES * 60_000 if self.random.random() < 0.15 else 1000
        # Python rounds to the nearest millisecond, and the other interfaces round down. They agree below 500 µs.
        micros = (self.now_ms - age_ms + self.random.randrange(6)) * 1000 + self.random.choice([0, 0, 17, 499])
        return Row(self.random.choice(KEYS), micros, self.random.randrange(3))

    def rows(self) -> list[Row]:
        """Return the rows of one request."""
        return [self.row() for _ in range(self.random.randint(1, 8))]

    def keyed_put(self, model: Model, scope: str, may_be_conditional: bool) -> Put:
        """Return a put that may repeat an idempotency key. The keys of Python's frames have a `scope` of their own."""
        if_absent = may_be_conditional and self.random.random() < 0.3
        once = f"{scope} {self.random.randrange(8)}" if self.random.random() < 0.5 else None
        first = model.keyed_puts.get(once or "")
        if first is None:
            return Put(self.rows(), if_absent, once)

        # Other values under the same keys reach the same partitions, so the put is rejected as a whole.
        change = self.random.randrange(2)
        return Put([row._replace(value=row.value + change) for row in first.rows], if_absent, once)


def run_request(interface: str, generator: Generator, writer: Writer, model: Model) -> None:
    if interface == "delete":
        key = generator.random.choice(KEYS)
        start = generator.now_ms - 1000 + generator.random.randrange(6)
        is_in_body = generator.random.random() < 0.5
        is_deleted = writer.delete(key, start, start + 2, is_in_body)
        assert is_deleted or is_in_body
        if is_deleted:
            model.delete(key, start, start + 2)
    elif interface == "line_protocol":
        # Lines with one key and time would merge before they are counted.
        rows = list({row.stored()[:2]: row for row in generator.rows()}.values())
        counts = model.put(Put(rows, if_absent=True))
        assert counts and writer.line_protocol(Put(rows)) == counts.expired
    elif interface == "import_csv":
        put = Put(generator.rows())
        assert writer.import_csv(put) == model.put(put)
    else:
        put = generator.keyed_put(model, "frame" if interface == "python_frame" else "rows", interface != "openmldb")
        send: Callable[[Put], Counts | None] = getattr(writer, interface)
        assert send(put) == model.put(put), put


@pytest.fixture(scope="module")
def database(client: stela.Client) -> Iterator[None]:
    client.create_db(DB)
    yield
    client.drop_db(DB)


INTERFACES = ["python_rows", "python_frame", "http", "openmldb", "import_csv", "line_protocol", "delete"]


@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("replace", ["nothing", "time"])
@pytest.mark.parametrize("seed", [1, 2])
def test_every_reply_claims_the_change_of_the_model(
    cluster: Cluster, client: stela.Client, replace: str, seed: int
) -> None:
    name = f"{replace}_{seed}"
    columns = {"k": "string", "t": "timestamp", "v": "bigint"}
    # The second index puts a row into two partitions, of which only one may count it.
    indexes = [stela.Index("k", "t")] + ([] if replace == "time" else [stela.Index("v", "t")])
    table = client.create_table(
        name, columns, indexes, db=DB, ttl_minutes=TTL_MINUTES, partitions=1 + 2 * (seed - 1), replace=replace
    )

    generator = Generator(random.Random(seed), int(time.time() * 1000))
    model = Model(replace == "time", (generator.now_ms - TTL_MINUTES * 60_000) * 1000)
    writer = Writer(cluster, table)
    try:
        for number in range(REQUESTS):
            interface = generator.random.choice(INTERFACES)
            run_request(interface, generator, writer, model)

            stored = [(row["k"], round(row["t"].timestamp() * 1000), row["v"]) for row in table.rows()]
            assert sorted(stored) == sorted(model.rows), f"after request {number}, through {interface}"
    finally:
        client.drop_table(name, db=DB)
