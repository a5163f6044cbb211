"""The connection of a process to the tables of a project."""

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
NO_TABLE, NOT_ALLOWED, DATABASE_EXISTS, NO_DATABASE, DATABASE_NOT_EMPTY = 100, 188, 801, 802, 803


class Project:
    """The tables of a project. Several threads can use it."""

    def __init__(self, settings: Settings, name: str, repository: Path) -> None:
        """Use :func:`project`."""

        def file(path: str | None) -> str | None:
            return path and str(repository / path)

        settings.check_login()
        self._client = connect(
            settings.nameservers,
            cluster=settings.cluster,
            timeout=settings.timeout,
            user=settings.user,
            password=settings.password,
            token=settings.token,
            tls_ca="system" if settings.tls_ca == "system" else file(settings.tls_ca),
            tls_cert=file(settings.tls_cert),
            tls_key=file(settings.tls_key),
        )
        self._settings = settings
        self._db = _names.database(name)
        self._tables: dict[str, Table] = {}

    def use(self, name: str, request: Callable[[Table], T]) -> T:
        """Make a request of a table. It is repeated if the table was dropped and created again since it was opened."""
        if table := self._tables.get(name):
            with ignoring(NO_TABLE, NO_DATABASE):
                return request(table)
        return request(self._open(name))

    async def use_async(self, name: str, request: Callable[[aio.Table], Awaitable[T]]) -> T:
        """The same, to be awaited."""
        if table := self._tables.get(name):
            with ignoring(NO_TABLE, NO_DATABASE):
                return await request(aio.Table(table._table))
        table = await asyncio.to_thread(self._open, name)
        return await request(aio.Table(table._table))

    def _open(self, name: str) -> Table:
        self._tables.pop(name, None)
        with ignoring(NO_TABLE, NO_DATABASE):
            table = self._tables[name] = self._client.table(name, db=self._db)
            return table
        error = Error(f"table {self._db}.{name} does not exist: give the view online=True, and run `feast apply`")
        error.code = NO_TABLE
        raise error

    def ensure(self, name: str, minutes: int, events: int) -> None:
        """Create a table unless it exists, and say what it keeps."""
        # The operator of this database alone may not even try to create it.
        if self._db not in self._client.databases():
            with ignoring(DATABASE_EXISTS):
                self._client.create_db(self._db)
        partitions, replicas = self._settings.partitions, self._settings.replicas
        table = self._tables[name] = self._client.create_table(
            name, db=self._db, partitions=partitions, replicas=replicas, replace="time", exist_ok=True
        )
        table.set_ttl(minutes=minutes, rows=events)

    def drop(self, is_meant: Callable[[str], bool]) -> None:
        """Drop tables by their names."""
        with ignoring(NO_DATABASE):
            for name in filter(is_meant, self._client.tables(db=self._db)):
                self._tables.pop(name, None)
                with ignoring(NO_TABLE):
                    self._client.drop_table(name, db=self._db)

    def drop_database(self) -> None:
        """Drop the database, if it is empty and the user may."""
        with ignoring(NO_DATABASE, DATABASE_NOT_EMPTY, NOT_ALLOWED):
            self._client.drop_db(self._db)


# Feast copies and pickles its stores, and forks with them, so they hold no connection. A process that was forked makes
# its own, and leaves those of its parent untouched.
_connected: dict[tuple[object, ...], Project] = {}


def _identity(config: RepoConfig) -> tuple[object, ...]:
    return os.getpid(), config.online_store, config.project, config.repo_path


def project(config: RepoConfig) -> Project:
    """The project of a configuration. The first call of a process connects."""
    identity = _identity(config)
    return _connected.get(identity) or _connected.setdefault(
        identity, Project(config.online_store, config.project, Path(config.repo_path or "."))
    )


async def project_async(config: RepoConfig) -> Project:
    """The same, to be awaited."""
    return _connected.get(_identity(config)) or await asyncio.to_thread(project, config)


@contextlib.contextmanager
def ignoring(*codes: int) -> Iterator[None]:
    """Go on behind the block after an error with one of these codes."""
    try:
        yield
    except Error as error:
        if error.code not in codes:
            raise
