"""The readings of a sensor for the benchmarks of hourly averages, and RedisTimeSeries as their peer."""

import math
import os
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from harness import Processes, wait_until

ROWS, BATCH = 259_200, 7200
START_MS, STEP_MS, HOUR_MS = 1_796_083_200_000, 10_000, 3_600_000
Query = Callable[[], list[float]]


def readings(first: int) -> list[tuple[int, float]]:
    """Returns the times and values of one batch, which starts at row number `first`."""
    return [(START_MS + n * STEP_MS, round(20 + 5 * math.sin(n / 99), 2)) for n in range(first, first + BATCH)]


@contextmanager
def timeseries(module: str, rows: int = ROWS) -> Iterator[Query]:
    """Runs Redis with the readings of one sensor, and yields a function that queries it."""
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as connection:
        path = f"{directory}/socket"
        command = ["redis-server", "--port", "0", "--unixsocket", path, "--loadmodule", os.path.abspath(module)]
        with Processes(directory) as processes:
            processes.start("redis", [*command, "--save", ""])
            wait_until(f"redis-server has started with {module}", lambda: connection.connect_ex(path) == 0)
            replies = connection.makefile("rb")

            def hourly_averages() -> list[float]:
                connection.sendall(b"TS.RANGE s0 - + AGGREGATION avg %d\r\n" % HOUR_MS)
                # Each bucket has three lines: the length of its array, its time, and its value.
                lines = [replies.readline() for _ in range(3 * int(replies.readline()[1:]))]
                return [float(line[1:]) for line in lines[2::3]]

            for first in range(0, rows, BATCH):
                connection.sendall(b"".join(b"TS.ADD s0 %d %.2f\r\n" % reading for reading in readings(first)))
                for _ in range(BATCH):
                    replies.readline()
            yield hourly_averages


def measure_rate(query: Query, seconds: int) -> tuple[float, int]:
    """Runs the query in a loop. Returns the queries per second and the number of queries."""
    started, count = time.monotonic(), 0
    while time.monotonic() - started < seconds:
        query()
        count += 1
    return count / (time.monotonic() - started), count
