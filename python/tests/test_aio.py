"""The asyncio client derives its methods from those of the blocking client."""

import asyncio
import inspect
import typing

import pandas
import pytest
from conftest import Cluster

import stela
import stela.aio

NOW = 1_796_000_000_000


def test_derived_methods_keep_their_signatures_and_docstrings() -> None:
    assert inspect.iscoroutinefunction(stela.aio.Table.scan)
    assert inspect.signature(stela.aio.Table.scan) == inspect.signature(stela.Table.scan)
    assert stela.aio.Table.scan.__doc__ == stela.Table.scan.__doc__
    assert typing.get_type_hints(stela.aio.Client.create_table)["return"] is stela.aio.Table


def test_every_method_can_be_awaited(cluster: Cluster) -> None:
    async def call_every_method(client: stela.aio.Client) -> None:
        await client.create_db("awaited")
        assert "awaited" in await client.databases()
        columns = {"k": "string", "at": "timestamp"}
        table = await client.create_table("t", columns, stela.Index("k", "at"), db="awaited", partitions=1)
        assert await client.tables(db="awaited") == ["t"]
        watch = await table.watch()
        assert await table.put(("a", NOW)) == await table.put_all(pandas.DataFrame({"k": ["a"], "at": [NOW + 1]})) == 1
        assert await table.put_if_newest(None, ("b", NOW))
        assert [(await anext(watch)).row["k"] for _ in range(3)] == ["a", "a", "b"]
        rows = await table.scan("a")
        assert [row async for row in table.stream("a")] == rows == (await table.scan_all(["a"]))[0]
        assert [await table.get("a")] == await table.get_all(["a"]) == rows[:1]
        assert len([row async for row in table.rows()]) == len(await table.to_arrow()) == 3
        assert len([row async for row in table.newest()]) == 2
        assert (await table.aggregate(count=True)).to_arrow()["count"].to_pylist() == [3]
        await table.add_column("checked", "timestamp")
        with pytest.warns(UserWarning, match="omits 3 rows") as warnings:
            await table.add_index(stela.Index("k", "checked", "by_check"))
        assert warnings[0].filename == __file__
        await table.drop_index("by_check")
        await table.set_ttl(rows=5)
        await table.delete("a")
        assert await table.count("a") == 0
        await client.drop_table("t", db="awaited")
        await client.drop_db("awaited")

    async def main() -> None:
        async with await stela.aio.connect(cluster.nameservers) as client:
            await call_every_method(client)

    asyncio.run(asyncio.wait_for(main(), 120))


def test_concurrent_requests(cluster: Cluster) -> None:
    async def main() -> None:
        client = await stela.aio.connect(cluster.nameservers)
        table = await client.create_table("many", {"key": "string", "n": "bigint"}, ["key"])
        watch = await table.watch()
        await asyncio.gather(*(table.put({"key": f"k{n}", "n": n}) for n in range(300)))
        assert {(await anext(watch)).row["n"] for _ in range(300)} == set(range(300))
        found = await asyncio.gather(*(table.get(f"k{n}") for n in range(300)))
        assert [row and row["n"] for row in found] == list(range(300))
        assert len([row async for row in table.rows()]) == 300
        assert (await table.to_arrow()).num_rows == 300
        assert await table.count("k7") == 1
        await client.drop_table("many")

    asyncio.run(main())


def test_a_cancelled_wait_loses_no_row_of_a_watch(cluster: Cluster) -> None:
    async def main() -> None:
        client = await stela.aio.connect(cluster.nameservers)
        table = await client.create_table("quiet")
        watch = await table.watch("k")
        waits = 0
        for n in range(50):
            put = asyncio.create_task(table.put({"key": "k", "value": str(n)}))
            while True:
                try:
                    new = await asyncio.wait_for(anext(watch), 0.0005)
                    break
                except asyncio.TimeoutError:
                    waits += 1
            assert new.row["value"] == str(n).encode()
            await put
        assert waits > 0
        await client.drop_table("quiet")

    asyncio.run(main())
