"""The frozen programs, which use the package as the user manual of the last release shows it.

python/freeze copies the manual's examples and signatures to ``manual/``. The tests beside this file run the examples,
and cover the documented behavior that has no example. They use no private name, and no message that the manual does
not quote. If one fails, restore the behavior: they change only at a release, together with ``manual/``.
"""

from collections.abc import Iterator

import pytest
from conftest import Cluster, cluster

import stela

# Registering the fixture again gives these programs a cluster of their own, in which the manual's table names are free.
__all__ = ["cluster"]

# feast_tests/run runs these programs, in an environment with Feast.
collect_ignore = ["with_feast"]


@pytest.fixture
def client(cluster: Cluster) -> Iterator[stela.Client]:
    """A client of the cluster. The tables that the test creates outside a database are dropped afterwards."""
    with stela.connect(cluster.nameservers) as client:
        existing = set(client.tables())
        yield client
        for name in set(client.tables()) - existing:
            client.drop_table(name)
