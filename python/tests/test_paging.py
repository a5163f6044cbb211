"""Pages return each unchanged row once, although other rows with its key and time come and go."""

import random
import subprocess
import urllib.parse
from collections.abc import Iterator
from typing import Any

import pytest
from conftest import STELA, Cluster, http

import stela

DB = "paging"
AT = 1_768_464_000_000
COLUMNS = {"key": "string", "id": "int", "at": "timestamp"}
ORDERS = ["key=k", "key=k&oldest_first=true", "key=k&where=id+%3E%3D+0", "newest=false"]


@pytest.fixture
def table(client: stela.Client) -> Iterator[stela.Table]:
    client.create_db(DB)
    yield client.create_table("t", COLUMNS, [stela.Index("key", "at"), stela.Index("id", "at")], db=DB, partitions=1)
    client.drop_table("t", db=DB)
    client.drop_db(DB)


def read_page(cluster: Cluster, order: str, limit: int, token: str | None) -> dict[str, Any]:
    page = f"&page={urllib.parse.quote(token)}" if token else ""
    return http(cluster, "GET", f"/dbs/{DB}/tables/t/rows?{order}&limit={limit}{page}")


@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("order", ORDERS)
def test_every_unchanged_row_is_returned_once(
    cluster: Cluster, table: stela.Table, order: str, is_flushed: bool
) -> None:
    generator = random.Random(order)
    unchanged = set(range(120))
    table.put_all([("k", number, AT + number // 40) for number in sorted(unchanged)])
    if is_flushed:
        subprocess.run([STELA, "table", "merge", "t", f"--db={DB}", f"--nameservers={cluster.nameservers}"], check=True)

    returned: list[int] = []
    page = read_page(cluster, order, 3, None)
    while True:
        returned += [row["id"] for row in page["rows"]]
        if "next" not in page:
            break

        # One of the two rows at the end of the page may be removed as well.
        for number in {generator.choice(sorted(unchanged)), returned[-1] + generator.choice([-1, 1])} - {returned[-1]}:
            table.delete(number, index="id")
            unchanged.discard(number)
        table.put(("k", 1000 + len(returned), AT + generator.randrange(3)))
        page = read_page(cluster, order, generator.randint(2, 6), page["next"])

    assert len(returned) == len(set(returned))
    assert unchanged <= set(returned)


@pytest.mark.parametrize("order", ORDERS)
def test_a_page_fails_only_if_both_rows_at_its_start_are_gone(cluster: Cluster, table: stela.Table, order: str) -> None:
    table.put_all([("k", number, AT) for number in range(10)])
    ids = [row["id"] for row in read_page(cluster, order, 10, None)["rows"]]
    token = read_page(cluster, order, 4, None)["next"]

    for number in (ids[3], ids[8]):
        table.delete(number, index="id")
    assert [row["id"] for row in read_page(cluster, order, 10, token)["rows"]] == [*ids[4:8], ids[9]]

    table.delete(ids[4], index="id")
    assert "read again from the first page" in read_page(cluster, order, 10, token)["msg"]

    table.delete("k")
    assert read_page(cluster, order, 10, token)["rows"] == []


@pytest.mark.parametrize("order", ORDERS)
def test_a_page_does_not_guess_among_equal_rows(cluster: Cluster, table: stela.Table, order: str) -> None:
    table.put_all([("k", number, AT) for number in (1, 2, 2, 2, 2, 1)])
    token = read_page(cluster, order, 3, None)["next"]
    assert [row["id"] for row in read_page(cluster, order, 10, token)["rows"]] == [2, 2, 1]

    table.delete(1, index="id")
    assert "read again from the first page" in read_page(cluster, order, 10, token)["msg"]
