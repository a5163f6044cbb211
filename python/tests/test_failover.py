"""A tablet is killed while several threads write."""

import operator
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

from conftest import Cluster

import harness
import stela

WRITERS = 8
PUTS_PER_PHASE = 100


def test_no_row_is_lost_or_stored_twice(own_cluster: Cluster) -> None:
    columns = {"writer": "int", "n": "bigint", "at": "timestamp"}
    table = stela.connect(own_cluster.nameservers).create_table("numbers", columns, [stela.Index("writer", "at")])
    stop, acknowledged = threading.Event(), [0] * WRITERS

    def write(writer: int) -> None:
        while not stop.is_set():
            n = acknowledged[writer]
            table.put({"writer": writer, "n": n, "at": n})
            acknowledged[writer] += 1

    def wait_for_puts() -> None:
        goals = [count + PUTS_PER_PHASE for count in acknowledged]
        harness.wait_until(
            "every writer has advanced or one has failed",
            lambda: all(map(operator.ge, acknowledged, goals)) or any(writer.done() for writer in writers),
        )

    with ThreadPoolExecutor(WRITERS) as threads:
        writers = [threads.submit(write, writer) for writer in range(WRITERS)]
        try:
            wait_for_puts()
            os.kill(next(iter(own_cluster.tablets.values())), signal.SIGKILL)
            wait_for_puts()
        finally:
            stop.set()

    for number, writer in enumerate(writers):
        writer.result()
        assert [row["n"] for row in table.scan(number)] == list(range(acknowledged[number]))[::-1]
