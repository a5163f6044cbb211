"""The online store for Feast, as the manual shows it."""

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
from conftest import small_cluster, wait_until
from feast import FeatureStore

import stela
from feast_tests.repository import DRIVER, HOUR, NOW, Repository, event, served, write
from released import interface
from released.examples import LOCAL, run, source
from stela.feast import StelaOnlineStore, StelaOnlineStoreConfig, history


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Repository]:
    """The project of the manual, in the current directory."""
    monkeypatch.chdir(tmp_path)
    with small_cluster(tmp_path / "cluster") as address:
        wait_until(lambda: bool(stela.connect(address).create_table("ready", exist_ok=True)))
        Path("feature_store.yaml").write_text(source("feast.set-up-the-store.yaml", {LOCAL: address}))
        yield Repository(tmp_path, "rides", address)


@pytest.mark.parametrize("declaration", interface.declarations(feast=True), ids=lambda found: found.name)
def test_a_documented_name_is_compatible(declaration: interface.Declaration) -> None:
    if declaration.kind == "attribute":
        interface.check_attribute(declaration, StelaOnlineStoreConfig())
    else:
        interface.check(declaration)


def test_the_feature_server_can_await_the_store() -> None:
    supported = StelaOnlineStore().async_supported
    assert (supported.read, supported.write) == (True, True)


def test_the_store_serves_the_newest_event_and_its_history(
    repository: Repository, capsys: pytest.CaptureFixture[str]
) -> None:
    store = FeatureStore(".")
    store.apply([DRIVER, repository.view()])
    write(store, event(7, driver_id=1001), event(6, NOW - HOUR, driver_id=1001))
    assert repository.tables() == ["view_stats"]
    assert served(store, driver=1001) == 7

    run("feast.read-the-history.py", {})
    assert capsys.readouterr().out.endswith(f"{NOW} 7\n{NOW - HOUR} 6\n")

    ((earlier,),) = history(store, "stats", [{"driver_id": 1001}], features=["trips"], end=NOW, limit=1)
    assert earlier == (earlier.event_timestamp, earlier.created_timestamp, earlier.features)
    assert earlier == (NOW - HOUR, NOW, {"trips": 6})

    store.teardown()
    assert "feast_rides" not in stela.connect(repository.nameservers).databases()


def test_the_tags_of_a_view_override_the_retention(repository: Repository) -> None:
    store = FeatureStore(".")
    tags = {"stela.keep_events": "2", "stela.keep_minutes": "ttl"}
    store.apply([DRIVER, repository.view(tags=tags, ttl=timedelta(days=1))])
    write(store, *(event(age, NOW - age * HOUR) for age in range(3)), event(0, NOW - 48 * HOUR, driver_id=2))

    recent, expired = history(store, "stats", [{"driver_id": 1}, {"driver_id": 2}])
    assert ([one.features["trips"] for one in recent], expired) == ([0, 1], [])
