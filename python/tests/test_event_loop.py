"""The asyncio client when an event loop closes or the interpreter exits."""

import asyncio
import gc
import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import Cluster

import stela
import stela.aio

SCRIPT = """
import asyncio, atexit, sys

async def query():
    import stela.aio
    client = await stela.aio.connect(sys.argv[1])
    # These requests, which fail, are still in flight when the script ends.
    for _ in range(50):
        asyncio.ensure_future(client.table("missing")).add_done_callback(lambda task: task.exception())
    await client.tables()

# This handler is registered before the import, so it runs after any that the package might register.
atexit.register(lambda: (asyncio.new_event_loop().run_until_complete(query()), print("finished")))
asyncio.new_event_loop().run_until_complete(query())
"""


def test_the_interpreter_exits_cleanly_with_requests_in_flight(cluster: Cluster) -> None:
    command = [sys.executable, "-c", SCRIPT, cluster.nameservers]
    for _ in range(10):
        done = subprocess.run(command, cwd=Path(stela.__file__).parents[1], capture_output=True, text=True, timeout=60)
        assert (done.returncode, done.stdout) == (0, "finished\n"), done.stderr


def test_a_closed_loop_leaves_no_socket_open(client: stela.Client) -> None:
    async def query() -> None:
        with pytest.raises(stela.Error) as error:
            await stela.aio.Client(client._connection).table("missing")
        assert error.value.code == 100

    asyncio.run(query())
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(50):
        asyncio.run(query())
    gc.collect()
    assert len(os.listdir("/proc/self/fd")) < before + 25


def test_the_token_of_a_quiet_watch_advances(readings: stela.Table) -> None:
    async def watch_quietly() -> None:
        table = stela.aio.Table(readings._table)
        watch = await table.watch(where="celsius > 90")
        first, waiting = watch.token, asyncio.ensure_future(anext(watch))
        await table.put({"sensor": "oven", "at": 1, "celsius": 20.0})
        while watch.token == first:
            await asyncio.sleep(0.05)
        resumed = await table.watch(where="celsius > 90", after=watch.token)
        await table.put({"sensor": "oven", "at": 2, "celsius": 95.0})
        assert (await waiting).row["celsius"] == (await anext(resumed)).row["celsius"] == 95.0

    asyncio.run(asyncio.wait_for(watch_quietly(), 60))
