"""Applications that fork, as web servers and ``multiprocessing`` do."""

import asyncio
import multiprocessing
from collections.abc import Callable

import pytest
from conftest import Cluster

import stela
import stela.aio


def connect_blocking(nameservers: str) -> None:
    stela.connect(nameservers).tables()


def connect_async(nameservers: str) -> None:
    async def tables() -> None:
        await (await stela.aio.connect(nameservers)).tables()

    asyncio.run(tables())


def connect_and_fork_again(nameservers: str) -> None:
    connect_blocking(nameservers)
    assert run_in_fork(connect_blocking, nameservers) == 0


def run_in_fork(work: Callable[[str], None], nameservers: str) -> int | None:
    """Run ``work`` in a forked process and return its exit code, or ``None`` if it hangs."""
    process = multiprocessing.get_context("fork").Process(target=work, args=(nameservers,))
    process.start()
    process.join(60)
    status = process.exitcode
    process.kill()
    return status


@pytest.mark.parametrize("work", [connect_blocking, connect_async, connect_and_fork_again])
def test_a_forked_process_can_connect(cluster: Cluster, client: stela.Client, work: Callable[[str], None]) -> None:
    client.tables()
    assert run_in_fork(work, cluster.nameservers) == 0
    client.tables()


def test_an_inherited_connection_is_rejected(cluster: Cluster, client: stela.Client) -> None:
    def use_inherited_client(_: str) -> None:
        with pytest.raises(RuntimeError, match="connect after the fork"):
            client.tables()

    assert run_in_fork(use_inherited_client, cluster.nameservers) == 0
