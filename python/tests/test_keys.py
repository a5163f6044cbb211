"""Keys of several columns, whose texts may have the characters that join them."""

import time

import stela


def test_rows_of_other_columns_are_not_those_of_a_key(client: stela.Client) -> None:
    columns = {"site": "string", "sensor": "string", "at": "timestamp"}
    indexes = [stela.Index(("site", "sensor"), time="at"), stela.Index("site", time="at")]
    table = client.create_table(f"keys_{time.time_ns()}", columns, indexes)
    keys = [("a|b", "c"), ("a", "b|c"), (None, "x"), ("-", "x"), ("\\", "-")]
    rows = [dict(zip(columns, (*key, 1_700_000_000_000 + at), strict=True)) for at, key in enumerate(keys)]
    table.put_all(rows)
    for key, site in zip(keys, [row["site"] for row in rows], strict=True):
        assert [row["site"] for row in table.scan(key)] == [site]
        assert table.count(key) == 1
    assert [row and (row["site"], row["sensor"]) for row in table.get_all(keys)] == keys
    table.delete(("a|b", "c"))
    table.delete(("-", "x"))
    assert {row["site"] for row in table.rows()} == {"a", None, "\\"}
