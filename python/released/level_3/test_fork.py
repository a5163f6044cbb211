"""A program that forks, as servers for web pages and ``multiprocessing`` do."""

import asyncio
import multiprocessing
from collections.abc import Callable

import pytest
from conftest import Cluster

import stela
import stela.aio


def connects(nameservers: str) -> None:
    stela.connect(nameservers).tables()


def awaits(nameservers: str) -> None:
    async def tables() -> None:
        await (await stela.aio.connect(nameservers)).tables()

    asyncio.run(tables())


def forks_again(nameservers: str) -> None:
    connects(nameservers)
    assert in_a_fork(connects, nameservers) == 0


def in_a_fork(work: Callable[[str], None], nameservers: str) -> int | None:
    """Return the status of a process that does this; None: it hangs."""
    process = multiprocessing.get_context("fork").Process(target=work, args=(nameservers,))
    process.start()
    process.join(60)
    status = process.exitcode
    process.kill()
    return status


@pytest.mark.parametrize("work", [connects, awaits, forks_again])
def test_each_process_connects_for_itself(cluster: Cluster, client: stela.Client, work: Callable[[str], None]) -> None:
    client.tables()
    assert in_a_fork(work, cluster.nameservers) == 0
    client.tables()


def test_a_connection_belongs_to_its_process(cluster: Cluster, client: stela.Client) -> None:
    def uses_it(_: str) -> None:
        with pytest.raises(RuntimeError, match="connect after the fork"):
            client.tables()

    assert in_a_fork(uses_it, cluster.nameservers) == 0
