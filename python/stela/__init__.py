"""Client of Stela, a replicated key-value store for time series.

>>> import stela
>>> client = stela.connect("127.0.0.1:6527")
>>> notes = client.create_table("notes", {"author": "string", "text": "string"}, ["author"])
>>> notes.put({"author": "ada", "text": "hello"})
>>> notes.get("ada")

Times are ``datetime`` objects with a time zone, or integers in ms since 1970 (for a ``bigint`` time column, in its
unit). Requests are repeated until they have a definite answer, at most for ``timeout`` seconds; a write is never
applied twice. For ``asyncio``, see ``stela.aio``.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from . import _frames, _questions
from ._execution import BlockingExecution
from ._questions import Aggregates, Columns
from ._stela import Error, NotStoredError, RowError, UnknownOutcomeError, __version__
from ._stela import connect as _connect

if TYPE_CHECKING:
    import pandas
    import pyarrow

    from ._stela import Connection as _Connection
    from ._stela import Rows as _Rows
    from ._stela import Table as _Table

__all__ = [
    "Aggregates",
    "Client",
    "Error",
    "Index",
    "NewRow",
    "NotStoredError",
    "RowError",
    "Table",
    "UnknownOutcomeError",
    "Watch",
    "__version__",
    "connect",
]

Value: TypeAlias = bool | int | float | str | bytes | datetime | date | None
#: A mapping by the names of the columns, a dataclass, or a sequence with a value for each column.
Row: TypeAlias = Any
#: The value of an index's column. A tuple, if the index has several columns.
Key: TypeAlias = Value | tuple[Value, ...]
Time: TypeAlias = datetime | int


class _IndexTuple(NamedTuple):
    columns: str | Sequence[str]
    #: The column with the time of a row. ``None``: the time is given with the row, in its field ``time``.
    time: str | None = None
    #: The default is the names of the columns, joined by ``_``.
    name: str | None = None


class Index(_IndexTuple):
    """An index of a new table: it finds rows by the values of its columns."""

    #: The unit of a ``bigint`` time column: ``s``, ``ms``, ``us`` or ``ns``. Datetimes, buckets and the ttl convert by
    #: it. It is not an element of the tuple, which programs may unpack into three values.
    time_unit: str | None = None

    def __new__(
        cls,
        columns: str | Sequence[str],
        time: str | None = None,
        name: str | None = None,
        time_unit: str | None = None,
    ) -> Index:
        """Define an index."""
        index = super().__new__(cls, columns, time, name)
        index.time_unit = time_unit
        return index

    def _replace(self, **changes: Any) -> Index:
        return Index(**{**self._asdict(), "time_unit": self.time_unit, **changes})


class NewRow(NamedTuple):
    """A row that was stored since a watch began, and the token to go on behind it."""

    row: dict[str, Any]
    token: str


def connect(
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
    """Connect to the cluster of these nameservers (``host:port``). One that answers is enough.

    For a cluster with users, give ``user`` and ``password``, or a ``token``. With ``tls_ca``, the file with the
    certificates of its authorities or ``system``, the connection is encrypted.
    """
    login = [user, password, token, tls_ca, tls_cert, tls_key]
    return Client(_connect(_list(nameservers), cluster, timeout, login, True))


def _list(nameservers: str | Sequence[str]) -> list[str]:
    return [one.strip() for one in nameservers.split(",")] if isinstance(nameservers, str) else list(nameservers)


def _definition(
    columns: Mapping[str, str], indexes: Index | str | Iterable[Index | str | Sequence[str]]
) -> tuple[list[tuple[str, str, bool]], list[tuple[str, list[str], str | None, str | None]]]:
    """Check the columns and indexes of a new table. A type that ends with ``!`` is one that may not be null."""
    fields = [(name, kind.rstrip("!"), kind.endswith("!")) for name, kind in columns.items()]
    return fields, [_index(index) for index in ([indexes] if isinstance(indexes, Index | str) else indexes)]


def _which(
    key: Key,
    index: str | None,
    start: Time | None = None,
    end: Time | None = None,
    after: Time | None = None,
    until: Time | None = None,
    where: str | None = None,
) -> dict[str, Any]:
    return {"key": key, "index": index, "start": start, "end": end, "after": after, "until": until, "condition": where}


def _index(index: Index | str | Sequence[str]) -> tuple[str, list[str], str | None, str | None]:
    """The name of an index, its columns, and the column and unit of the time."""
    named = index if isinstance(index, Index) else Index(index)
    keys = [named.columns] if isinstance(named.columns, str) else list(named.columns)
    return named.name or "_".join(keys), keys, named.time, named.time_unit


def _report_omitted(rows: int) -> int:
    if rows:
        warnings.warn(f"the new index omits {rows} rows whose time is null or before 1970", stacklevel=4)
    return rows


class Client(BlockingExecution):
    """A connection to a cluster. It can be used by several threads."""

    def __init__(self, connection: _Connection) -> None:
        """Use :func:`connect`."""
        self._connection = connection

    def __enter__(self) -> Client:
        """Use the client in a ``with`` block, at whose end it is closed."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the client."""
        self.close()

    def close(self) -> None:
        """End the use of this client and of its tables. Requests that are under way are answered."""
        self._connection.close()

    @property
    def cluster(self) -> str:
        """The name of the cluster."""
        return self._connection.cluster

    def table(self, name: str, *, db: str = "") -> Table:
        """Open a table."""
        return self._then(self._connection.table(db, name, self._blocking), self._wrap_table)

    def _wrap_table(self, table: _Table) -> Table:
        return Table(table)

    def create_table(
        self,
        /,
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
        **options: str | int | None,
    ) -> Table:
        """Create a table, and open it.

        ``columns`` has the type of each column: ``bool``, ``smallint``, ``int``, ``bigint``, ``float``, ``double``,
        ``string``, ``date`` or ``timestamp``; with ``!`` behind it, it may not be null. Without columns, a row has a
        ``key`` and a ``value`` of any bytes. ``indexes`` is an index, the name of a column, or a list of them. Rows
        expire after ``ttl_minutes``; a key keeps its newest ``ttl_rows``. With ``replace="time"``, a row takes the
        place of an earlier one with the same time and the same key in the first index. With ``exist_ok``, a table that
        exists is opened if it has these columns and indexes.

        Any other keyword argument sets the table option of that name, and ``None`` keeps its default. The durability
        options, with their defaults first, are:

        * ``ack``: ``"all"`` acknowledges a write when every in-sync replica has it. ``"leader"`` does so when the
          leader has it, so a failover may lose acknowledged writes.
        * ``sync``: ``"commit"`` syncs a write to disk before acknowledging it. ``"interval:100"`` syncs every 100 ms,
          so a power loss may lose the writes of that interval.
        * ``min_insync``: 1 or more. Writes are rejected while fewer replicas are in sync.
        * ``read``: ``"permit"`` serves reads under a lease. ``"confirm"`` confirms leadership for each batch of reads,
          for machines with unreliable clocks.
        """
        fields, found = _definition(columns or {}, indexes)
        ttl = (ttl_minutes, ttl_rows)
        table_options = {option: str(value) for option, value in options.items() if value is not None}
        created = self._connection.create_table(
            db, name, fields, found, ttl, partitions, replicas, replace, exist_ok, table_options, self._blocking
        )
        return self._then(created, lambda _: self.table(name, db=db))

    def drop_table(self, name: str, *, db: str = "") -> None:
        """Drop a table with all its rows."""
        return self._connection.drop_table(db, name, self._blocking)

    def tables(self, *, db: str = "") -> list[str]:
        """The names of the tables of a database."""
        return self._connection.tables(db, self._blocking)

    def create_db(self, name: str) -> None:
        """Create a database."""
        return self._connection.create_db(name, self._blocking)

    def drop_db(self, name: str) -> None:
        """Drop a database that has no tables."""
        return self._connection.drop_db(name, self._blocking)

    def databases(self) -> list[str]:
        """The names of all databases."""
        return self._connection.databases(self._blocking)


class Table(BlockingExecution):
    """An open table. It stays usable while its partitions move, and when columns are added."""

    def __init__(self, table: _Table) -> None:
        """Use :meth:`Client.table`."""
        self._table = table

    @property
    def name(self) -> str:
        """The name of the table."""
        return self._table.name

    @property
    def fields(self) -> dict[str, str]:
        """The types of the fields that a row has when it is read."""
        return dict(self._table.fields)

    def put(self, row: Row, *, if_absent: bool = False, once: str | None = None) -> int:
        """Store a row: see :meth:`put_all`."""
        return self._table.put([row], if_absent, once, self._blocking)

    def put_all(self, rows: Any, *, if_absent: bool = False, once: str | None = None) -> int:
        """Store rows: an iterable of them, a pandas DataFrame, or anything with Arrow columns. Returns their number.

        ``if_absent`` skips rows that exist with the same key, time and content. ``once`` identifies the request: if it
        is repeated with the same rows in the same order, by any process, nothing is stored twice.

        Raises :class:`NotStoredError` if nothing was stored (:class:`RowError` if a row does not fit), and
        :class:`UnknownOutcomeError` if some rows may be stored.
        """
        if not _frames.is_frame(rows):
            return self._table.put(rows, if_absent, once, self._blocking)
        stored = 0
        for names, columns, request_id in _frames.batches(rows, self.fields, once):
            with _frames.behind(stored):
                stored += self._table.put_columns(names, columns, if_absent, request_id, self._blocking)
        return stored

    def put_if_newest(self, expected: Row | None, row: Row) -> bool:
        """Store a row if ``expected`` is still the newest of its key, or if the key has none and it is ``None``.

        Returns whether it was stored. So of several programs that have read the same row, only one replaces it.
        """
        return self._table.put_if_newest(expected, row, self._blocking)

    def get(
        self,
        key: Key,
        *,
        at: Time | None = None,
        end: Time | None = None,
        until: Time | None = None,
        index: str | None = None,
    ) -> dict[str, Any] | None:
        """Read the newest row of a key: the one ``at`` a time, or the newest that is older than ``end``."""
        return self._table.get(_which(key, index, end=end, until=until), at, self._blocking)

    def get_all(self, keys: Iterable[Key]) -> list[dict[str, Any] | None]:
        """Read the newest row of each of these keys, in their order."""
        return self._table.get_all(keys, self._blocking)

    def scan(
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
        return self._table.scan(which, limit, oldest_first, False, self._blocking)

    def scan_all(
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
        """Read the rows of each of these keys, in their order: see :meth:`scan`. ``limit`` is that of each key."""
        whiches = [_which(key, index, start, end, where=where) for key in keys]
        return self._table.scan_all(whiches, limit, oldest_first, self._blocking)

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
    ) -> Iterator[dict[str, Any]]:
        """Read the rows of a key as they are taken, for more than fit into memory: see :meth:`scan`."""
        return self._iterate(self._table.stream(_which(key, index, start, end, where=where), limit, oldest_first))

    def aggregate(
        self,
        /,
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
        """Ask about the rows of a key, of several ``keys``, or of the whole table: one answer for each bucket of time.

        The functions are ``count``, ``sum``, ``avg``, ``min``, ``max``, ``first``, ``last``, ``distinct``, ``median``,
        and percentiles such as ``p95`` or ``p99_9``. Each takes the name of a column, or several: ``avg="celsius"``
        gives the field ``avg_celsius``. ``count=True`` counts rows.

        ``every`` is the length of a bucket, such as ``15m``, ``1h``, ``1d`` or ``1mo``, in a ``zone`` such as
        ``Europe/Lisbon``. ``fill`` adds buckets without rows. With ``window="24h"``, each answer is about that time
        before the end of its bucket. With ``by``, each value of a column has answers of its own. ``where`` is a
        condition as in :meth:`scan`. The result is a list with ``to_pandas()``.
        """
        words = _questions.words(where=where, every=every, window=window, zone=zone, fill=fill, by=by, **functions)
        which = _which("", index, start, end)
        result = self._table.aggregate(which, _questions.keys_of(key, keys), words, self._blocking)
        return self._then(result, lambda rows_and_fields: Aggregates(*rows_and_fields))

    def count(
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
        """Count the rows of a key: see :meth:`scan`."""
        return self._table.count(_which(key, index, start, end, after, until, where=where), self._blocking)

    def delete(
        self,
        key: Key,
        *,
        start: Time | None = None,
        end: Time | None = None,
        index: str | None = None,
        after: Time | None = None,
        until: Time | None = None,
    ) -> None:
        """Delete rows of a key from all indexes: all of them, or those of a range as in :meth:`scan`."""
        return self._table.delete(_which(key, index, start, end, after, until), self._blocking)

    def add_column(self, name: str, kind: str) -> None:
        """Add a column, which is null in the rows that are there. The types are those of a new table."""
        return self._table.add_column(name, kind, self._blocking)

    def add_index(self, index: Index | str | Sequence[str]) -> int:
        """Add an index, and wait until it is filled. Returns how many rows it omits for lack of a time, and warns."""
        return self._then(self._table.add_index(*_index(index), self._blocking), _report_omitted)

    def drop_index(self, name: str) -> None:
        """Delete an index. The rows stay in the others."""
        return self._table.drop_index(name, self._blocking)

    def set_ttl(self, *, minutes: int = 0, rows: int = 0, index: str | None = None) -> None:
        """Say when rows expire: after so many minutes, or when so many rows of their key are newer. 0 is no limit."""
        return self._table.set_ttl((minutes, rows), index, self._blocking)

    def rows(self, *, where: str | None = None) -> Iterator[dict[str, Any]]:
        """Read every row of the table, or those that meet a condition, in no particular order."""
        return self._iterate(self._table.rows(False, where, False))

    def newest(self, *, where: str | None = None) -> Iterator[dict[str, Any]]:
        """Read the newest row of every key, in no particular order. With ``where``, only if that row meets it."""
        return self._iterate(self._table.rows(True, where, False))

    def watch(self, *keys: Key, after: str | None = None, index: str | None = None, where: str | None = None) -> Watch:
        """Watch for new rows of these keys, or of the whole table.

        Rows that are stored once this returns are reported, each of them once. Those of a partition that has no leader
        come later. ``after`` is the token of an earlier watch of the same keys, to go on behind it. ``where`` is a
        condition as in :meth:`scan`.
        """
        started = self._table.watch(list(keys), index, after, where, self._blocking)
        return self._then(started, lambda rows_and_token: self._wrap_watch(*rows_and_token))

    def _wrap_watch(self, rows: _Rows, token: str) -> Watch:
        return Watch(rows, token)

    def to_arrow(
        self,
        key: Key = None,
        *,
        start: Time | None = None,
        end: Time | None = None,
        where: str | None = None,
        index: str | None = None,
        after: Time | None = None,
        until: Time | None = None,
    ) -> pyarrow.Table:
        """Read the rows of a key, or of the whole table, as an Arrow table."""
        if key is None:
            if (start, end, index, after, until) != (None, None, None, None, None):
                raise ValueError("start, end and index need a key")
            rows = self._table.rows(False, where, True)
            return _frames.table(self._table, (rows.take() for _ in iter(lambda: rows.wait(True), False)))
        which = _which(key, index, start, end, after, until, where=where)
        return _frames.table(self._table, [self._table.scan(which, None, False, True, True)])

    def to_pandas(
        self,
        key: Key = None,
        *,
        start: Time | None = None,
        end: Time | None = None,
        where: str | None = None,
        index: str | None = None,
        after: Time | None = None,
        until: Time | None = None,
    ) -> pandas.DataFrame:
        """Read the rows of a key, or of the whole table, as a pandas DataFrame."""
        return _frames.frame(
            self.to_arrow(key, start=start, end=end, where=where, index=index, after=after, until=until)
        )


class _WatchBuffer:
    """Holds the rows that a watch has received but not yet returned, and the resume token."""

    def __init__(self, rows: _Rows, token: str) -> None:
        """Use :meth:`Table.watch`."""
        self._rows = rows
        self._buffered: list[Any] = []
        #: The resume token. Pass it as ``after`` to continue after the last row that this watch returned.
        self.token = token

    def _next_buffered(self) -> NewRow | None:
        """Return the next row that has already arrived, if any, and advance the token."""
        if not self._buffered:
            self._buffered = self._rows.take()[::-1]
        while self._buffered:
            row, token = self._buffered.pop()
            if isinstance(token, Exception):
                raise token
            self.token = token
            # A token without a row only reports progress.
            if row is not None:
                return NewRow(row, token)
        return None


class Watch(_WatchBuffer, Iterator[NewRow]):
    """An endless iterator over new rows, as they are committed."""

    def __next__(self) -> NewRow:
        """Wait for the next row."""
        while (row := self._next_buffered()) is None:
            if not self._rows.wait(True):
                raise StopIteration
        return row
