"""Runs `stela bench` against a local cluster, using only flags that every release since 0.2.0 has."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from cluster import RunningCluster
from harness import wait_until

TABLE_PREFIX = "stela_bench_"
# A flush must finish within the warm-up. If it does not, the measurement is repeated with the next value.
FLUSH_WARMUP_SECONDS = (3, 10, 30)
# The first request follows the preload, which may be millions of rows.
START_TIMEOUT_SECONDS = 900


class Bench(NamedTuple):
    """A running `stela bench`, and a time on the monotonic clock shortly before its first request."""

    process: subprocess.Popen[str]
    started: float

    def results(self) -> dict[str, float]:
        """Waits for the results, and exits if the measurement is invalid."""
        output, errors = self.process.communicate()
        if self.process.returncode != 0:
            sys.exit(f"{self.process.args!r} failed: {errors.strip()}")

        results: dict[str, float] = json.loads(output)
        return results


def served_requests(running: RunningCluster, workload: str) -> float:
    """Returns the number of requests of the workload's kind that the tablets have served."""
    kind = "write" if workload == "put" else workload
    return running.tablet_metric(f'stela_tablet_call_seconds_count{{kind="{kind}"}}')


@contextmanager
def start_bench(running: RunningCluster, workload: str, *flags: str) -> Iterator[Bench]:
    """Starts the workload `put`, `get` or `scan`, and yields once the tablets serve its requests."""
    command = [running.binary, "bench", workload, *flags, "--output=json", *running.client]
    initial_requests = served_requests(running, workload)
    last_idle = time.monotonic()

    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:

        def has_started() -> bool:
            nonlocal last_idle
            polled = time.monotonic()
            has_exited = process.poll() is not None
            if served_requests(running, workload) > initial_requests:
                return True
            if has_exited:
                sys.exit(f"{' '.join(command)} exited before its first request: {process.communicate()[1].strip()}")
            last_idle = polled
            return False

        try:
            wait_until(f"the tablets serve the workload {workload}", has_started, START_TIMEOUT_SECONDS)
            yield Bench(process, last_idle)
        finally:
            process.kill()


def measure(running: RunningCluster, *arguments: str, from_runs: bool = False) -> dict[str, float]:
    """Returns the results of a workload. With `from_runs`, the rows that it reads are flushed during its warm-up."""
    if not from_runs:
        return json.loads(running.command("bench", *arguments, "--warmup=1", "--output=json"))

    for warmup_seconds in FLUSH_WARMUP_SECONDS:
        with start_bench(running, *arguments, f"--warmup={warmup_seconds}") as bench:
            is_flushed = running.flush(TABLE_PREFIX, deadline=bench.started + warmup_seconds)
            results = bench.results()
        if is_flushed:
            return results

    sys.exit(f"{running.binary} needs over {FLUSH_WARMUP_SECONDS[-1]} s to flush: check the load of the machine")
