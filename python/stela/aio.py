"""The client for ``asyncio``: most methods of :mod:`stela`, to be awaited.

>>> client = await stela.aio.connect("127.0.0.1:6527")
>>> readings = await client.table("readings")
>>> await readings.get("roof")
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from . import Index, Key, NewRow, Row, Time, _definition, _frames, _index, _list, _questions, _report_omitted, _which
from ._questions import Aggregates, Columns
from ._stela import connect as _connect

if TYPE_CHECKING:
    import pyarrow

    from ._stela import Connection as _Connection
    from ._stela import Rows as _Rows
    from ._stela import Table as _Table

__all__ = ["Client", "Table", "Watch", "connect"]


async def connect(
    nameservers: str | Sequence[str] = "127.0.0.1:6527",
    *,
    cluster: str | None = None,
    timeout: float = 20,
    user: str | None = None,
    password: str | None = None,
    token: str | None = None,
    tls_ca: str | None = None,
    tls_cert: str | None = None,
    tls_key: str | None = None,
) -> Client:
    """Connect to the cluster of these nameservers: see :func:`stela.connect`."""
    login = [user, password, token, tls_ca, tls_cert, tls_key]
    return Client(await _connect(_list(nameservers), cluster, timeout, login, False))


class Client:
    """A connection to a cluster: see :class:`stela.Client`."""

    def __init__(self, connection: _Connection) -> None:
        """Use :func:`connect`."""
        self._connection = connection

    async def __aenter__(self) -> Client:
        """Use the client in an ``async with`` block, at whose end it is closed."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the client."""
        self.close()

    def close(self) -> None:
        """End the use of this client and of its tables: see :meth:`stela.Client.close`."""
        self._connection.close()

    async def table(self, name: str, *, db: str = "") -> Table:
        """Open a table."""
        return Table(await self._connection.table(db, name, False))

    async def create_table(
        self,
        name: str,
        columns: Mapping[str, str] | None = None,
        indexes: Index | str | Iterable[Index | str | Sequence[str]] = (),
        *,
        db: str = "",
        ttl_minutes: int = 0,
        ttl_rows: int = 0,
        partitions: int | None = None,
        replicas: int | None = None,
        replace: str | None = None,
        exist_ok: bool = False,
    ) -> Table:
        """Create a table, and open it: see :meth:`stela.Client.create_table`."""
        fields, found = _definition(columns or {}, indexes)
        ttl = (ttl_minutes, ttl_rows)
        await self._connection.create_table(
            db, name, fields, found, ttl, partitions, replicas, replace, exist_ok, False
        )
        return await self.table(name, db=db)

    async def drop_table(self, name: str, *, db: str = "") -> None:
        """Drop a table with all its rows."""
        await self._connection.drop_table(db, name, False)

    async def tables(self, *, db: str = "") -> list[str]:
        """The names of the tables of a database."""
        return await self._connection.tables(db, False)

    async def create_db(self, name: str) -> None:
        """Create a database."""
        await self._connection.create_db(name, False)

    async def drop_db(self, name: str) -> None:
        """Drop a database that has no tables."""
        await self._connection.drop_db(name, False)

    async def databases(self) -> list[str]:
        """The names of all databases."""
        return await self._connection.databases(False)


async def _each(rows: _Rows) -> AsyncIterator[dict[str, Any]]:
    while await rows.wait(False):
        for row, error in rows.take():
            if isinstance(error, Exception):
                raise error
            yield row


class Table:
    """An open table: see :class:`stela.Table`."""

    def __init__(self, table: _Table) -> None:
        """Use :meth:`Client.table`."""
        self._table = table

    @property
    def fields(self) -> dict[str, str]:
        """The types of the fields that a row has when it is read."""
        return dict(self._table.fields)

    async def put(self, row: Row, *, if_absent: bool = False, once: str | None = None) -> int:
        """Store a row: see :meth:`stela.Table.put_all`."""
        return await self._table.put([row], if_absent, once, False)

    async def put_all(self, rows: Any, *, if_absent: bool = False, once: str | None = None) -> int:
        """Store rows: see :meth:`stela.Table.put_all`."""
        if not _frames.is_frame(rows):
            return await self._table.put(rows, if_absent, once, False)
        stored = 0
        for number, (names, columns) in enumerate(_frames.batches(rows, dict(self._table.fields))):
            part = None if once is None else f"{number} {once}"
            with _frames.behind(stored):
                stored += await self._table.put_columns(names, columns, if_absent, part, False)
        return stored

    async def put_if_newest(self, expected: Row | None, row: Row) -> bool:
        """Store a row if another one is still the newest: see :meth:`stela.Table.put_if_newest`."""
        return await self._table.put_if_newest(expected, row, False)

    async def get(
        self,
        key: Key,
        *,
        at: Time | None = None,
        end: Time | None = None,
        until: Time | None = None,
        index: str | None = None,
    ) -> dict[str, Any] | None:
        """Read the newest row of a key: the one ``at`` a time, or the newest that is older than ``end``."""
        return await self._table.get(_which(key, index, end=end, until=until), at, False)

    async def get_all(self, keys: Iterable[Key]) -> list[dict[str, Any] | None]:
        """Read the newest row of each of these keys, in their order."""
        return await self._table.get_all(keys, False)

    async def scan(
        self,
        key: Key,
        *,
        start: Time | None = None,
        end: Time | None = None,
        where: str | None = None,
        limit: int | None = None,
        oldest_first: bool = False,
        index: str | None = None,
        after: Time | None = None,
        until: Time | None = None,
    ) -> list[dict[str, Any]]:
        """Read the rows of a key, newest first: those from ``start`` on that are older than ``end``.

        Instead of ``start``, ``after`` excludes its own time; instead of ``end``, ``until`` includes it. ``where`` is
        a condition, such as ``celsius > 20 and room in ('hall', 'attic')``; ``limit`` counts the rows that meet it.
        """
        which = _which(key, index, start, end, after, until, where=where)
        return await self._table.scan(which, limit, oldest_first, False, False)

    async def scan_all(
        self,
        keys: Iterable[Key],
        *,
        start: Time | None = None,
        end: Time | None = None,
        where: str | None = None,
        limit: int | None = None,
        oldest_first: bool = False,
        index: str | None = None,
    ) -> list[list[dict[str, Any]]]:
        """Read the rows of each of these keys: see :meth:`stela.Table.scan_all`."""
        whiches = [_which(key, index, start, end, where=where) for key in keys]
        return await self._table.scan_all(whiches, limit, oldest_first, False)

    def stream(
        self,
        key: Key,
        *,
        start: Time | None = None,
        end: Time | None = None,
        where: str | None = None,
        limit: int | None = None,
        oldest_first: bool = False,
        index: str | None = None,
    ) -> AsyncIterator[dict[str, Any]]:
        """Read the rows of a key as they are taken: see :meth:`stela.Table.stream`."""
        return _each(self._table.stream(_which(key, index, start, end, where=where), limit, oldest_first))

    async def aggregate(
        self,
        key: Key = _questions.ALL,
        *,
        keys: Iterable[Key] | None = None,
        start: Time | None = None,
        end: Time | None = None,
        where: str | None = None,
        every: str | None = None,
        window: str | None = None,
        zone: str | None = None,
        fill: bool = False,
        by: Columns = (),
        index: str | None = None,
        **functions: bool | Columns,
    ) -> Aggregates:
        """Ask about the rows of some keys, or of the whole table: see :meth:`stela.Table.aggregate`."""
        words = _questions.words(where=where, every=every, window=window, zone=zone, fill=fill, by=by, **functions)
        which = _which("", index, start, end)
        return Aggregates(*await self._table.aggregate(which, _questions.keys_of(key, keys), words, False))

    async def count(
        self,
        key: Key,
        *,
        start: Time | None = None,
        end: Time | None = None,
        where: str | None = None,
        index: str | None = None,
        after: Time | None = None,
        until: Time | None = None,
    ) -> int:
        """Count the rows of a key: see :meth:`stela.Table.scan`."""
        return await self._table.count(_which(key, index, start, end, after, until, where=where), False)

    async def delete(
        self,
        key: Key,
        *,
        start: Time | None = None,
        end: Time | None = None,
        index: str | None = None,
        after: Time | None = None,
        until: Time | None = None,
    ) -> None:
        """Delete rows of a key from all indexes: all of them, or those of a range as in :meth:`stela.Table.scan`."""
        await self._table.delete(_which(key, index, start, end, after, until), False)

    async def add_column(self, name: str, kind: str) -> None:
        """Add a column, which is null in the rows that are there. The types are those of a new table."""
        await self._table.add_column(name, kind, False)

    async def add_index(self, index: Index | str | Sequence[str]) -> int:
        """Add an index, and wait until it is filled. Returns how many rows it omits for lack of a time, and warns."""
        return _report_omitted(await self._table.add_index(*_index(index), False))

    async def drop_index(self, name: str) -> None:
        """Delete an index. The rows stay in the others."""
        await self._table.drop_index(name, False)

    async def set_ttl(self, *, minutes: int = 0, rows: int = 0, index: str | None = None) -> None:
        """Say when rows expire: after so many minutes, or when so many rows of their key are newer. 0 is no limit."""
        await self._table.set_ttl((minutes, rows), index, False)

    def rows(self, *, where: str | None = None) -> AsyncIterator[dict[str, Any]]:
        """Read every row of the table, or those that meet a condition, in no particular order."""
        return _each(self._table.rows(False, where, False))

    def newest(self, *, where: str | None = None) -> AsyncIterator[dict[str, Any]]:
        """Read the newest row of every key, in no particular order. With ``where``, only if that row meets it."""
        return _each(self._table.rows(True, where, False))

    async def watch(
        self, *keys: Key, after: str | None = None, index: str | None = None, where: str | None = None
    ) -> Watch:
        """Watch for new rows: see :meth:`stela.Table.watch`."""
        rows, token = await self._table.watch(list(keys), index, after, where, False)
        return Watch(rows, token)

    async def to_arrow(self, *, where: str | None = None) -> pyarrow.Table:
        """Read the whole table, or the rows that meet a condition, as an Arrow table."""
        rows, parts = self._table.rows(False, where, True), []
        while await rows.wait(False):
            parts.append(rows.take())
        return _frames.table(self._table, parts)


class Watch(AsyncIterator[NewRow]):
    """New rows, as they are committed: see :class:`stela.Watch`."""

    def __init__(self, rows: _Rows, token: str) -> None:
        """Use :meth:`Table.watch`."""
        self._rows = rows
        self._ready: list[Any] = []
        #: Says which rows were returned: another watch can go on from there.
        self.token = token

    async def __anext__(self) -> NewRow:
        """Wait for the next row."""
        while True:
            while not self._ready:
                if not await self._rows.wait(False):
                    raise StopAsyncIteration
                self._ready = self._rows.take()[::-1]
            row, token = self._ready.pop()
            if isinstance(token, Exception):
                raise token
            self.token = token
            if row is not None:
                return NewRow(row, token)
