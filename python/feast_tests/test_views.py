"""Creating, changing and deleting views."""

import asyncio

import pandas
import pytest
from feast import FeatureService
from feast.protos.feast.types.EntityKey_pb2 import EntityKey
from feast.protos.feast.types.Value_pb2 import Value
from feast.types import Float64, Int64

import stela
from feast_tests.repository import DRIVER, HOUR, NOW, Repository, event, served, trips, until, write
from stela.feast import history

MORE = {"rating": Float64, "trips": Int64}


def test_a_feature_is_added(repository: Repository) -> None:
    pandas.DataFrame([event(2, rating=4.5)]).to_parquet(repository.path / "source.parquet")
    write(repository.applied(), event(1, NOW - HOUR), event(2))
    store = repository.store()
    store.apply(repository.view(features=MORE))
    store.materialize(NOW - HOUR, NOW + HOUR)
    assert served(store, feature="rating") == 4.5
    (events,) = history(store, "stats", [{"driver_id": 1}])
    assert [one.features for one in events] == [{"trips": 2, "rating": 4.5}, {"trips": 1, "rating": None}]


def test_retention(repository: Repository) -> None:
    cases = {
        "stats": ({}, [1, 2, 3]),
        "all": ({"stela.keep_events": "0", "team": "rides"}, [1, 2, 3, 4]),
        "by_ttl": ({"stela.keep_minutes": "ttl"}, [1, 2]),
        "expired": ({"stela.keep_minutes": "60"}, []),
    }
    store = repository.store(keep_events=3)
    store.apply([DRIVER, *(repository.view(name, ttl=60 * HOUR, tags=tags) for name, (tags, _) in cases.items())])
    for name in cases:
        write(store, *(event(days, NOW - days * 24 * HOUR) for days in (1, 2, 3, 4)), view=name)
    until(lambda: all(trips(store, name) == kept for name, (_, kept) in cases.items()))
    assert served(store, "expired") is None
    repository.applied(keep_events=1)
    until(lambda: trips(store) == [1])


@pytest.mark.parametrize("tags", [{"stela.keep_events": "-1"}, {"stela.keep_minutes": "1h"}, {"stela.keep": "1"}])
def test_an_invalid_tag_changes_nothing(repository: Repository, tags: dict[str, str]) -> None:
    store = repository.applied()
    with pytest.raises(ValueError, match=f"view wrong: the tag {next(iter(tags))}=.* must be a non-negative"):
        store.apply([repository.view("right"), repository.view("wrong", tags=tags)])
    assert repository.tables() == ["view_stats"]


def test_special_and_long_names_are_escaped(repository: Repository) -> None:
    names = ["a b", "a%20b", "a/b", "a.b", "é" * 200 + "1", "é" * 200 + "2"]
    store = repository._replace(project="ü" * 200).store(partitions=1)
    store.apply([DRIVER, *map(repository.view, names)])
    for number, name in enumerate(names):
        write(store, event(number), view=name)
    assert [served(store, name) for name in names] == list(range(len(names)))


def test_versions_of_a_view(repository: Repository) -> None:
    write(repository.applied(versions=True), event(1))
    store = repository.store(versions=True)
    store.apply([repository.view(features=MORE), repository.view("stats_v1")])
    write(store, event(2, rating=4.5))
    assert [served(store, name) for name in ("stats@v0", "stats@v1", "stats", "stats_v1")] == [1, 2, 2, None]
    assert trips(store) == [2]
    store.apply([], objects_to_delete=[repository.view()], partial=False)
    assert repository.tables() == ["view_stats_v1"]


def test_precomputed_vectors(repository: Repository) -> None:
    store = repository.applied()
    write(store, event(7))
    store.apply(FeatureService(name="model", features=[repository.view()], precompute_online=True))
    keys = [EntityKey(join_keys=["driver_id"], entity_values=[Value(int64_val=1)])]
    store.precompute_feature_service("model", entity_keys=keys)
    assert store.get_online_features(store.get_feature_service("model"), [{"driver_id": 1}]).to_dict()["trips"] == [7]


def test_stores_reopen_a_view_that_another_store_recreated(repository: Repository) -> None:
    # Stores with different settings do not share their open tables.
    owner, blocking, awaiting, writing, early = (repository.applied(timeout=120 + n) for n in range(5))
    write(owner, event(1))
    assert served(early) == 1
    owner.apply([], objects_to_delete=[repository.view()], partial=False)
    with pytest.raises(stela.Error, match="run `feast apply`"):
        until(lambda: served(early) != 1)
    owner.apply(repository.view())
    write(writing, event(2))
    assert served(blocking) == served(early) == 2
    found = asyncio.run(awaiting.get_online_features_async(["stats:trips"], [{"driver_id": 1}]))
    assert found.to_dict()["trips"] == [2]


def test_teardown_keeps_unrelated_tables(repository: Repository) -> None:
    (repository.path / "other").mkdir()
    other = Repository(repository.path / "other", "other", repository.nameservers).applied()
    store, client = repository.applied(), stela.connect(repository.nameservers)
    write(other, event(1))
    client.create_table("notes", db=f"feast_{repository.project}", partitions=1)
    client.create_table("view_without_database", partitions=1)
    store.teardown()
    client.drop_table("view_without_database")  # it is still there
    assert (repository.tables(), served(other)) == (["notes"], 1)
    other.teardown()
    assert "feast_other" not in client.databases()


def test_an_unpromoted_version_is_filled_while_the_old_one_is_served(repository: Repository) -> None:
    write(repository.applied(versions=True), event(1))
    wider = repository.view(features={"trips": Int64, "tips": Int64})
    repository.store(versions=True).apply([DRIVER, wider], no_promote=True)
    store = repository.store(versions=True)
    assert served(store, "stats@v1", "tips") is None
    pandas.DataFrame([event(2, tips=7)]).to_parquet(repository.path / "source.parquet")
    store.materialize(NOW - HOUR, NOW + HOUR, ["stats"], version="v1")
    assert (served(store), served(store, "stats@v1", "tips")) == (1, 7)
