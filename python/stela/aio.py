"""The ``asyncio`` client. It offers most methods of :mod:`stela` as coroutines.

>>> client = await stela.aio.connect("127.0.0.1:6527")
>>> readings = await client.table("readings")
>>> await readings.get("roof")
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Any

from . import Batches as _BlockingBatches
from . import Client as _BlockingClient
from . import Features as _BlockingFeatures
from . import NewRow, PutResult, Row, _frames, _results, _split_addresses, _WatchBuffer
from . import Table as _BlockingTable
from ._execution import AsyncExecution, async_iterator_method, async_method
from ._stela import connect as _connect

if TYPE_CHECKING:
    import pyarrow

    from ._stela import Connection as _Connection
    from ._stela import Features as _Features
    from ._stela import Rows as _Rows
    from ._stela import Scan as _Scan
    from ._stela import Table as _Table

__all__ = ["Batches", "Client", "Features", "Table", "Watch", "connect"]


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
    zone: str | None = None,
) -> Client:
    """Connect to a cluster through its nameservers: see :func:`stela.connect`."""
    credentials = [user, password, token, tls_ca, tls_cert, tls_key]
    return Client(await _connect(_split_addresses(nameservers), cluster, timeout, credentials, zone, False))


class Watch(_WatchBuffer, AsyncIterator[NewRow]):
    """An endless asynchronous iterator over new rows: see :class:`stela.Watch`."""

    async def __anext__(self) -> NewRow:
        """Wait for the next row."""
        while (row := self._next_buffered()) is None:
            if not await self._rows.wait(False):
                raise StopAsyncIteration
        return row


class Batches(_BlockingBatches):
    """A columnar scan for ``async for``: see :class:`stela.Batches`.

    A library that reads it as an Arrow stream blocks, so call the library through ``asyncio.to_thread``.
    """

    async def __aiter__(self) -> AsyncIterator[pyarrow.RecordBatch]:
        """Iterate over the record batches. Raises :class:`stela.Error` if the scan fails."""
        cursor = self._scan.cursor()
        while (frame := await cursor.fetch(False)) is not None:
            for batch in _frames.from_stream(frame).to_batches():
                yield batch


class Table(AsyncExecution):
    """An open table: see :class:`stela.Table`."""

    def __init__(self, table: _Table) -> None:
        """Use :meth:`Client.table`."""
        self._table = table

    @property
    def fields(self) -> dict[str, str]:
        """The name and type of each field of the rows that reads return."""
        return dict(self._table.fields)

    put_if_newest = async_method(_BlockingTable.put_if_newest)
    get = async_method(_BlockingTable.get)
    get_all = async_method(_BlockingTable.get_all)
    scan = async_method(_BlockingTable.scan)
    scan_all = async_method(_BlockingTable.scan_all)
    aggregate = async_method(_BlockingTable.aggregate)
    count = async_method(_BlockingTable.count)
    delete = async_method(_BlockingTable.delete)
    add_column = async_method(_BlockingTable.add_column)
    add_index = async_method(_BlockingTable.add_index)
    drop_index = async_method(_BlockingTable.drop_index)
    set_options = async_method(_BlockingTable.set_options)
    set_ttl = async_method(_BlockingTable.set_ttl)
    staleness = async_method(_BlockingTable.staleness)
    to_arrow = async_method(_BlockingTable.to_arrow)
    batches = async_method(_BlockingTable.batches, returns=Batches)
    watch = async_method(_BlockingTable.watch, returns=Watch)
    stream = async_iterator_method(_BlockingTable.stream)
    rows = async_iterator_method(_BlockingTable.rows)
    newest = async_iterator_method(_BlockingTable.newest)

    def _wrap_watch(self, rows: _Rows, token: str) -> Watch:
        return Watch(rows, token)

    def _wrap_scan(self, scan: _Scan) -> Batches:
        return Batches(scan)

    async def put(self, row: Row, *, if_absent: bool = False, once: str | None = None) -> PutResult:
        """Store a row: see :meth:`stela.Table.put_all`."""
        return _results.combine([await self._table.put([row], if_absent, once, False)])

    async def put_all(self, rows: Any, *, if_absent: bool = False, once: str | None = None) -> PutResult:
        """Store rows: see :meth:`stela.Table.put_all`."""
        if not _frames.is_frame(rows):
            return _results.combine([await self._table.put(rows, if_absent, once, False)])
        results: list[PutResult] = []
        for names, columns, request_id in _frames.batches(rows, self.fields, once):
            with _frames.after_stored_rows(_results.total_rows(results)):
                results.append(await self._table.put_columns(names, columns, if_absent, request_id, False))
        return _results.combine(results)


class Features(AsyncExecution):
    """A feature definition that has been checked against its tables: see :class:`stela.Features`."""

    def __init__(self, features: _Features) -> None:
        """Use :meth:`Client.features`."""
        self._features = features

    get = async_method(_BlockingFeatures.get)
    get_all = async_method(_BlockingFeatures.get_all)


class Client(AsyncExecution):
    """A connection to a cluster: see :class:`stela.Client`."""

    def __init__(self, connection: _Connection) -> None:
        """Use :func:`connect`."""
        self._connection = connection

    async def __aenter__(self) -> Client:
        """Return the client, which is closed at the end of the ``async with`` block."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the client."""
        self.close()

    def close(self) -> None:
        """Close the client and its tables: see :meth:`stela.Client.close`."""
        self._connection.close()

    table = async_method(_BlockingClient.table, returns=Table)
    create_table = async_method(_BlockingClient.create_table, returns=Table)
    features = async_method(_BlockingClient.features, returns=Features)
    drop_table = async_method(_BlockingClient.drop_table)
    tables = async_method(_BlockingClient.tables)
    create_db = async_method(_BlockingClient.create_db)
    drop_db = async_method(_BlockingClient.drop_db)
    databases = async_method(_BlockingClient.databases)

    def _wrap_table(self, table: _Table) -> Table:
        return Table(table)

    def _wrap_features(self, features: _Features) -> Features:
        return Features(features)
