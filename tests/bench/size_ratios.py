"""Compares a cluster with a large table to one with a small table, for `scalability --ratio`."""

import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import native_load
from cluster import RunningCluster, cpu_seconds, ready_cluster, tcp_counters
from harness import wait_until

REPLICAS = 3

# Takes a new cluster and the seconds to measure, and returns figures by their title.
Measurement = Callable[[RunningCluster, int], dict[str, float]]


class Comparison(NamedTuple):
    """Two sizes of one measurement, and the lowest acceptable ratios of the figures that have one."""

    title: str
    small: Measurement
    large: Measurement
    targets: dict[str, float]


def request_rate(arguments: list[str], running: RunningCluster, seconds: int) -> dict[str, float]:
    """Returns the rate of `stela bench` with these arguments, of which the first is the workload."""
    results = native_load.measure(running, *arguments, f"--duration={seconds}")
    return {f"{arguments[0]}s/s": results["requests_per_second"]}


def idle_cost(partitions: int, running: RunningCluster, seconds: int) -> dict[str, float]:
    """Returns the CPU time and the traffic of a cluster whose only table has no rows and no clients."""
    running.command("table", "create", "idle", f"--partitions={partitions}", f"--replicas={REPLICAS}")
    followers = partitions * (REPLICAS - 1)
    series = 'stela_tablet_replicas{state="following"}'
    wait_until("every replica runs", lambda: running.tablet_metric(series) == followers)

    def read_counters() -> dict[str, dict[str, float]]:
        sent = tcp_counters(running.tablets + running.nameservers, "bytes_sent")
        return {
            "tablets' CPU ms/s": {"all": cpu_seconds(running.tablets) * 1000},
            "nameservers' CPU ms/s": {"all": cpu_seconds(running.nameservers) * 1000},
            "kB/s": {connection: count / 1000 for connection, count in sent.items()},
        }

    # The first period includes the reports about the new table, and is discarded.
    time.sleep(seconds)
    initial = read_counters()
    time.sleep(seconds)
    final = read_counters()

    def rate(title: str) -> float:
        return sum(count - initial[title].get(source, 0) for source, count in final[title].items()) / seconds

    return {title: rate(title) for title in final}


def with_partitions(target: float, *arguments: str) -> Comparison:
    """Compares a workload on 300 partitions with the same on 3."""
    small, large = (partial(request_rate, [*arguments, "--keys=100000", f"--partitions={n}"]) for n in (3, 300))
    return Comparison("300 partitions to 3", small, large, {f"{arguments[0]}s/s": target})


def puts_after(rows: int) -> Measurement:
    """Measures puts to 100 partitions that already have this many rows."""
    return partial(request_rate, ["put", "--clients=2", "--partitions=100", "--rows=100", f"--keys={rows // 100}"])


COMPARISONS = {
    "put": with_partitions(0.85, "put"),
    "get": with_partitions(0.9, "get", "--clients=2"),
    "rows": Comparison("10 million rows to 1 million", puts_after(10**6), puts_after(10**7), {"puts/s": 0.9}),
    "idle": Comparison("Idle, 10,000 partitions to 10", partial(idle_cost, 10), partial(idle_cost, 10_000), {}),
}


def on_new_cluster(stela: str, measurement: Measurement, seconds: int) -> dict[str, float]:
    with ready_cluster(stela) as running:
        running.wait_for_spare_segments()
        return measurement(running, seconds)


def print_ratios(stela: str, names: list[str], rounds: int, seconds: int) -> None:
    """Prints a table with a row for each figure of these comparisons."""
    print("| comparison | figure | small | large | ratio | target |\n|---|---|---|---|---|---|", flush=True)
    for comparison in (COMPARISONS[name] for name in names):
        small = []
        large = []
        for _ in range(rounds):
            small.append(on_new_cluster(stela, comparison.small, seconds))
            large.append(on_new_cluster(stela, comparison.large, seconds))

        for figure in small[0]:
            ratios = [after[figure] / before[figure] for before, after in zip(small, large, strict=True)]
            medians = [f"{statistics.median(one[figure] for one in size):,.0f}" for size in (small, large)]
            ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"
            cells = [comparison.title, figure, *medians, ratio, str(comparison.targets.get(figure, ""))]
            print(f"| {' | '.join(cells)} |", flush=True)
