"""Registers the fixtures again, so that the tests of this release get a cluster of their own."""

from conftest import client, cluster

__all__ = ["client", "cluster"]
