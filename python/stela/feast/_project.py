"""The per-process connection to the tables of a Feast project."""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import TypeVar

from feast import RepoConfig

from .. import Error, Table, aio, connect
from . import _names
from ._settings import Settings

T = TypeVar("T")
TABLE_NOT_FOUND, NOT_ALLOWED, DATABASE_EXISTS, DATABASE_NOT_FOUND, DATABASE_NOT_EMPTY = 100, 188, 801, 802, 803


class Project:
    """The tables of a project. This class is thread-safe."""

    def __init__(self, settings: Settings, name: str, repository: Path) -> None:
        """Use :func:`project`."""

        def resolve_path(path: str | None) -> str | None:
            return path and str(repository / path)

        settings.check_credentials()
        self._client = connect(
            settings.nameservers,
            cluster=settings.cluster,
            timeout=settings.timeout,
            user=settings.user,
            password=settings.password,
            token=settings.token,
            tls_ca="system" if settings.tls_ca == "system" else resolve_path(settings.tls_ca),
            tls_cert=resolve_path(settings.tls_cert),
            tls_key=resolve_path(settings.tls_key),
        )
        self._settings = settings
        self._db = _names.database(name)
        self._tables: dict[str, Table] = {}

    def with_table(self, name: str, request: Callable[[Table], T]) -> T:
        """Run a request on a cached table. If the table was dropped since it was opened, reopen it and retry."""
        if table := self._tables.get(name):
            with ignoring(TABLE_NOT_FOUND, DATABASE_NOT_FOUND):
                return request(table)
        return request(self._open(name))

    async def with_table_async(self, name: str, request: Callable[[aio.Table], Awaitable[T]]) -> T:
        """The asynchronous form of :meth:`with_table`."""
        if table := self._tables.get(name):
            with ignoring(TABLE_NOT_FOUND, DATABASE_NOT_FOUND):
                return await request(aio.Table(table._table))
        table = await asyncio.to_thread(self._open, name)
        return await request(aio.Table(table._table))

    def _open(self, name: str) -> Table:
        self._tables.pop(name, None)
        with ignoring(TABLE_NOT_FOUND, DATABASE_NOT_FOUND):
            table = self._tables[name] = self._client.table(name, db=self._db)
            return table
        error = Error(f"table {self._db}.{name} does not exist: give the view online=True, and run `feast apply`")
        error.code = TABLE_NOT_FOUND
        raise error

    def ensure_table(self, name: str, minutes: int, events: int) -> None:
        """Create a table unless it exists, and set its retention."""
        # Check first: a user whose operator role covers only this database is not allowed to call create_db.
        if self._db not in self._client.databases():
            with ignoring(DATABASE_EXISTS):
                self._client.create_db(self._db)
        partitions, replicas = self._settings.partitions, self._settings.replicas
        table = self._tables[name] = self._client.create_table(
            name, db=self._db, partitions=partitions, replicas=replicas, replace="time", exist_ok=True
        )
        table.set_ttl(minutes=minutes, rows=events)

    def drop(self, matches: Callable[[str], bool]) -> None:
        """Drop the tables whose names match a predicate."""
        with ignoring(DATABASE_NOT_FOUND):
            for name in filter(matches, self._client.tables(db=self._db)):
                self._tables.pop(name, None)
                with ignoring(TABLE_NOT_FOUND):
                    self._client.drop_table(name, db=self._db)

    def drop_database(self) -> None:
        """Drop the database if it is empty and the user has permission."""
        with ignoring(DATABASE_NOT_FOUND, DATABASE_NOT_EMPTY, NOT_ALLOWED):
            self._client.drop_db(self._db)


# Feast copies and pickles its stores, and forks with them, so they hold no connection. A forked process opens its own
# connections and leaves those of its parent untouched.
_projects: dict[tuple[object, ...], Project] = {}


def _cache_key(config: RepoConfig) -> tuple[object, ...]:
    return os.getpid(), config.online_store, config.project, config.repo_path


def project(config: RepoConfig) -> Project:
    """Return the project of a configuration. The first call in each process connects."""
    cache_key = _cache_key(config)
    return _projects.get(cache_key) or _projects.setdefault(
        cache_key, Project(config.online_store, config.project, Path(config.repo_path or "."))
    )


async def project_async(config: RepoConfig) -> Project:
    """The asynchronous form of :func:`project`."""
    return _projects.get(_cache_key(config)) or await asyncio.to_thread(project, config)


@contextlib.contextmanager
def ignoring(*codes: int) -> Iterator[None]:
    """Suppress errors with these codes, like ``contextlib.suppress``."""
    try:
        yield
    except Error as error:
        if error.code not in codes:
            raise
