"""Random rows with values of every type round-trip through each Python write and read method.

``STELA_CASES`` sets the number of rows, and ``STELA_SEED`` the random seed.
"""

import math
import os
import random
import struct
import time
from datetime import date, datetime, timedelta, timezone
from typing import Any

import pandas

import stela

CASES = int(os.environ.get("STELA_CASES", "300"))
SEED = int(os.environ.get("STELA_SEED", "1"))
BATCH_ROWS = 100
COLUMNS = {
    "name": "string",
    "yes": "bool",
    "small": "smallint",
    "int": "int",
    "big": "bigint",
    "single": "float",
    "double": "double",
    "text": "string",
    "day": "date",
    "moment": "timestamp",
}
STRING_FRAGMENTS = [
    "a",
    "7",
    " ",
    ",",
    '"',
    "\n",
    "\\",
    "|",
    "-",
    "null",
    "nan",
    "NaT",
    "None",
    "é",
    "日本",
    "😀",
    "1,5",
    "\0",
]
EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


def value(kind: str) -> Any:
    """Generate a random value of a column type."""
    if random.random() < 0.1:
        return None
    bits = {"smallint": 16, "int": 32, "bigint": 64}.get(kind)
    if bits:
        return random.getrandbits(bits) - 2 ** (bits - 1)
    match kind:
        case "bool":
            return random.random() < 0.5
        case "float":
            return struct.unpack("<f", random.randbytes(4))[0]
        case "double":
            return struct.unpack("<d", random.randbytes(8))[0]
        case "date":
            return date(1700, 1, 1) + timedelta(random.randrange(200_000))
        case "timestamp":
            return EPOCH + timedelta(milliseconds=random.randrange(-(2**42), 2**42))
    return "".join(random.choices(STRING_FRAGMENTS, k=random.randrange(5)))


def row() -> dict[str, Any]:
    """Generate a random row."""
    generated = {name: value(kind) for name, kind in COLUMNS.items()}
    return generated | {
        "name": generated["name"] or "key",
        "time": EPOCH + timedelta(milliseconds=random.randrange(1, 2**42)),
    }


def canonical(rows: Any, nan: str | None = "nan") -> list[str]:
    """Format rows for comparison. All NaNs compare equal, and so do all kinds of null."""

    def normalize(name: str, value: Any) -> Any:
        if value is None or value is NA or value is NAT:
            return None
        if hasattr(value, "to_pydatetime"):
            value = value.to_pydatetime()
        if isinstance(value, datetime):
            return value.astimezone(timezone.utc).isoformat()
        if isinstance(value, float) and math.isnan(value):
            return nan
        if name == "single":
            # Compare 32 bits, because a float is read back as the shortest decimal that identifies it.
            return struct.pack("<f", value)
        return value.item() if hasattr(value, "item") else value

    return sorted(repr([normalize(name, row[name]) for name in [*COLUMNS, "time"]]) for row in rows)


NA, NAT = pandas.NA, pandas.NaT


def test_rows_of_every_type_round_trip(client: stela.Client) -> None:
    random.seed(SEED)
    for _ in range(max(1, CASES // BATCH_ROWS)):
        generated = [row() for _ in range(BATCH_ROWS)]
        names = [f"{way}_{time.time_ns()}" for way in ("dicts", "frame", "again", "arrow")]
        dicts, frame, again, arrow = (client.create_table(name, COLUMNS, "name") for name in names)
        dicts.put_all(generated)
        assert canonical(dicts.rows()) == canonical(generated)
        # For pandas, NaN is null. The object dtype preserves all other values.
        frame.put_all(pandas.DataFrame(generated, dtype=object))
        assert canonical(frame.rows()) == canonical(generated, nan=None)
        arrow.put_all(dicts.to_arrow())
        assert canonical(arrow.rows()) == canonical(generated)
        without_nan = [
            row for row in generated if not any(isinstance(v, float) and math.isnan(v) for v in row.values())
        ]
        again.put_all(without_nan)
        once_more = client.create_table(f"once_more_{time.time_ns()}", COLUMNS, "name")
        once_more.put_all(again.to_pandas())
        assert canonical(once_more.rows()) == canonical(without_nan)
        assert canonical(once_more.to_pandas().to_dict("records"), nan=None) == canonical(without_nan)
        for name in [*names, once_more.name]:
            client.drop_table(name)
