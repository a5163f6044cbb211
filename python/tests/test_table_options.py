"""Table options as keyword arguments of ``create_table``."""

import asyncio
import re
import subprocess
from typing import Any

import pytest
from conftest import STELA, Cluster, http

import stela
import stela.aio

OPTIONS: dict[str, Any] = {"ack": "leader", "sync": "interval:100", "min_insync": 2, "read": "confirm"}
DEFAULTS = {"ack": "all", "sync": "commit", "min_insync": 1, "read": "permit"}


def assert_options(cluster: Cluster, table: str, expected: dict[str, Any]) -> None:
    command = [STELA, "table", "show", table, "--nameservers", cluster.nameservers]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    for name, value in expected.items():
        assert re.search(rf"\b{name}\W+{value}\b", output), output


def test_durability_options_are_set_at_creation(cluster: Cluster, client: stela.Client) -> None:
    async def create_async() -> None:
        async with await stela.aio.connect(cluster.nameservers) as async_client:
            await async_client.create_table("options_async", partitions=1, **OPTIONS)

    client.create_table("options_blocking", partitions=1, **OPTIONS)
    asyncio.run(create_async())
    for table in ("options_blocking", "options_async"):
        assert_options(cluster, table, OPTIONS)
        client.drop_table(table)


def test_a_leader_zone_is_set_at_creation(cluster: Cluster, client: stela.Client) -> None:
    client.create_table("options_zone", partitions=1, leader_zone="west")
    assert http(cluster, "GET", "/tables/options_zone")["table"]["leader_zone"] == "west"
    client.drop_table("options_zone")


def test_none_keeps_the_default(cluster: Cluster, client: stela.Client) -> None:
    client.create_table("options_default", partitions=1, ack=None, min_insync=None)
    assert_options(cluster, "options_default", DEFAULTS)
    client.drop_table("options_default")


@pytest.mark.parametrize(
    ("name", "value"),
    [("ack", "some"), ("min_insync", 0), ("acks", "all"), ("min_insync_zones", 9), ("leader_zone", "a b")],
)
def test_an_invalid_option_creates_no_table(client: stela.Client, name: str, value: Any) -> None:
    with pytest.raises(stela.Error, match=name):
        client.create_table("options_invalid", **{name: value})
    assert "options_invalid" not in client.tables()


def test_replicas_and_options_change(cluster: Cluster, client: stela.Client) -> None:
    client.create_table("options_changed", partitions=1, replicas=1)
    client.table("options_changed").set_options(replicas=2, min_insync="majority", ack=None)
    assert_options(cluster, "options_changed", {"replicas": 2, "min_insync_majority": "true", "ack": "all"})
    client.drop_table("options_changed")
