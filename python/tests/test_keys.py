"""Composite keys whose values contain separator and escape characters."""

import time

from conftest import Cluster, http

import stela


def test_composite_keys_with_separators_do_not_collide(client: stela.Client) -> None:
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


def test_pagination_continues_among_rows_at_time_zero(client: stela.Client, cluster: Cluster) -> None:
    name = f"zero_{time.time_ns()}"
    table = client.create_table(name, {"s": "string", "at": "bigint", "v": "int"}, [stela.Index("s", time="at")])
    table.put_all([{"s": "a", "at": at, "v": v} for v, at in enumerate([0, 0, 0, 0, 0, 1, 1, 7])])
    for query, expected in [
        ("", range(7, -1, -1)),
        ("&where=v!=3", [7, 6, 5, 4, 2, 1, 0]),
        ("&to=0", range(4, -1, -1)),
    ]:
        found, page = [], ""
        while response := http(cluster, "GET", f"/tables/{name}/rows?s=a&limit=2{query}{page}"):
            found += [row["v"] for row in response["rows"]]
            if "next" not in response:
                break
            page = f"&page={response['next']}"
        assert found == list(expected), query

    # A new row with the time 0 precedes the others, and would shift the next page.
    page = http(cluster, "GET", f"/tables/{name}/rows?s=a&limit=2&to=0")["next"]
    table.put({"s": "a", "at": 0, "v": 8})
    assert "have changed" in http(cluster, "GET", f"/tables/{name}/rows?s=a&limit=2&to=0&page={page}")["msg"]
