"""Follower reads and the client's zone. The Rust client's tests check which replica serves a read."""

import asyncio
import time
from typing import Any

import pytest
from conftest import Cluster

import stela
import stela.aio


def test_follower_reads_fall_back_if_the_zone_has_no_replica(cluster: Cluster, readings: stela.Table) -> None:
    readings.put({"sensor": "roof", "at": 1_766_200_000_000, "celsius": 21.5})
    row = readings.get("roof")
    expected = [row, [row], [row], [[row]], [row], 1, 1]
    with stela.connect(cluster.nameservers, zone="nowhere") as client:
        table = client.table(readings.name, follower_reads=True)

        def read() -> list[Any]:
            counted = sum(result["count"] for result in table.aggregate("roof", count=True))
            scans = [table.scan("roof"), table.scan_all(["roof"]), list(table.stream("roof"))]
            return [table.get("roof"), table.get_all(["roof"]), *scans, table.count("roof"), counted]

        deadline = time.monotonic() + 30
        while (found := read()) != expected:
            assert time.monotonic() < deadline, found


def test_an_invalid_zone_is_rejected(cluster: Cluster) -> None:
    with pytest.raises(stela.Error, match="invalid zone"):
        stela.connect(cluster.nameservers, zone="a b")
    with pytest.raises(stela.Error, match="invalid zone"):
        asyncio.run(stela.aio.connect(cluster.nameservers, zone="a b"))
