"""Client for Stela, a replicated key-value store for time series.

>>> import stela
>>> client = stela.connect("127.0.0.1:6527")
>>> notes = client.create_table("notes", {"author": "string", "text": "string"}, ["author"])
>>> notes.put({"author": "ada", "text": "hello"})
>>> notes.get("ada")

Times are timezone-aware ``datetime`` objects, or integers in ms since 1970 (for a ``bigint`` time column, in the unit
of that column). Requests are retried for up to ``timeout`` seconds, and a write is never applied twice. For
``asyncio``, see ``stela.aio``.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from . import _aggregates, _features, _frames, _results
from ._aggregates import Aggregates, Columns
from ._batches import Batches
from ._execution import BlockingExecution
from ._features import Features
from ._results import PrecisionWarning, PutResult
from ._stela import (
    Error,
    NotStoredError,
    QuotaExceededError,
    RateLimitedError,
    RowError,
    UnknownOutcomeError,
    __version__,
)
from ._stela import bind as _bind
from ._stela import connect as _connect

if TYPE_CHECKING:
    import pandas
    import pyarrow

    from ._stela import Connection as _Connection
    from ._stela import Features as _Features
    from ._stela import Rows as _Rows
    from ._stela import Scan as _Scan
    from ._stela import Table as _Table

__all__ = [
    "Aggregates",
    "Batches",
    "Client",
    "Error",
    "Features",
    "Index",
    "NewRow",
    "NotStoredError",
    "PrecisionWarning",
    "PutResult",
    "QuotaExceededError",
    "RateLimitedError",
    "RowError",
    "Table",
    "UnknownOutcomeError",
    "Watch",
    "__version__",
    "bind",
    "connect",
]

#: The value of a column.
Value: TypeAlias = bool | int | float | str | bytes | datetime | date | None
#: A mapping from column names to values, a dataclass, or a sequence with a value for each column.
Row: TypeAlias = Any
#: The value of an index's key column, or a tuple of values if the index has several.
Key: TypeAlias = Value | tuple[Value, ...]
#: A timezone-aware ``datetime``, or an integer in ms since 1970 (in the column's unit for a ``bigint`` time column).
Time: TypeAlias = datetime | int


class _IndexTuple(NamedTuple):
    #: The key column, or several columns that form a composite key.
    columns: str | Sequence[str]
    #: The time column. If it is ``None``, each row carries its time in the field ``time``.
    time: str | None = None
    #: The name of the index. It defaults to the names of the key columns, joined by ``_``.
    name: str | None = None


class Index(_IndexTuple):
    """The definition of an index, which finds rows by the values of its key columns."""

    #: The unit of a ``bigint`` time column: ``s``, ``ms``, ``us`` or ``ns``. Datetimes, buckets and the TTL are
    #: converted to it. The unit is not an element of the tuple, because applications may unpack that into three values.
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
    """A row reported by a watch, with the token that resumes the watch after this row."""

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
    zone: str | None = None,
) -> Client:
    """Connect to a cluster through its nameservers (``host:port``). One reachable nameserver is enough.

    If the cluster requires authentication, pass ``user`` and ``password``, or a ``token``. ``tls_ca`` enables TLS: it
    is the path of the CA certificates, or ``system`` for those of the operating system. ``tls_cert`` and ``tls_key``
    are the paths of a client certificate and its key.

    ``zone`` names the zone in which the application runs. Follower reads prefer its replicas: see :meth:`Client.table`.
    """
    credentials = [user, password, token, tls_ca, tls_cert, tls_key]
    return Client(_connect(_split_addresses(nameservers), cluster, timeout, credentials, zone, True))


def bind(where: str, *values: Value) -> str:
    """Return a filter in which each ``?`` is replaced with the next value, which can never be read as filter syntax.

    Use it for all values that come from users: ``table.scan("roof", where=stela.bind("note = ?", text))``.
    """
    return _bind(where, list(values))


def _split_addresses(nameservers: str | Sequence[str]) -> list[str]:
    return (
        [address.strip() for address in nameservers.split(",")] if isinstance(nameservers, str) else list(nameservers)
    )


def _table_definition(
    columns: Mapping[str, str], indexes: Index | str | Iterable[Index | str | Sequence[str]]
) -> tuple[list[tuple[str, str, bool]], list[tuple[str, list[str], str | None, str | None]]]:
    """Convert the columns and indexes of a new table for the extension module. A trailing ``!`` means NOT NULL."""
    fields = [(name, kind.rstrip("!"), kind.endswith("!")) for name, kind in columns.items()]
    return fields, [_index_definition(index) for index in ([indexes] if isinstance(indexes, Index | str) else indexes)]


def _selection(
    key: Key,
    index: str | None,
    start: Time | None = None,
    end: Time | None = None,
    after: Time | None = None,
    until: Time | None = None,
    where: str | None = None,
) -> dict[str, Any]:
    return {"key": key, "index": index, "start": start, "end": end, "after": after, "until": until, "condition": where}


def _index_definition(index: Index | str | Sequence[str]) -> tuple[str, list[str], str | None, str | None]:
    """Return the name, key columns, time column and time unit of an index."""
    definition = index if isinstance(index, Index) else Index(index)
    keys = [definition.columns] if isinstance(definition.columns, str) else list(definition.columns)
    return definition.name or "_".join(keys), keys, definition.time, definition.time_unit


def _warn_about_omitted_rows(rows: int) -> int:
    if rows:
        warnings.warn(f"the new index omits {rows} rows whose time is null or before 1970", stacklevel=4)
    return rows


def _warn_about_remaining_rows(indexes: list[str]) -> None:
    if indexes:
        text = (
            f"rows that have expired in the key's index may remain in {', '.join(indexes)}: pass expired=True or False"
        )
        warnings.warn(text, stacklevel=4)


def _ignore(_: object) -> None:
    """Discard a result."""


class Client(BlockingExecution):
    """A connection to a cluster. It is thread-safe."""

    def __init__(self, connection: _Connection) -> None:
        """Use :func:`connect`."""
        self._connection = connection

    def __enter__(self) -> Client:
        """Return the client, which is closed at the end of the ``with`` block."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the client."""
        self.close()

    def close(self) -> None:
        """Close the client and its tables. Requests in flight still complete."""
        self._connection.close()

    @property
    def cluster(self) -> str:
        """The name of the cluster."""
        return self._connection.cluster

    def table(self, name: str, *, db: str = "", follower_reads: bool = False) -> Table:
        """Open a table.

        With ``follower_reads``, any replica may serve reads by key and aggregate queries, so they may miss recent
        writes. They prefer the in-sync replicas in the client's ``zone``. Otherwise, all reads go to the leader.
        """
        return self._then(self._connection.table(db, name, follower_reads, self._blocking), self._wrap_table)

    def _wrap_table(self, table: _Table) -> Table:
        return Table(table)

    def features(self, definition: Mapping[str, Any] | str, *, db: str = "") -> Features:
        """Open the tables of a feature definition, which is a mapping or its JSON, and check it against them.

        The definition has the main ``table``, ``windows`` with their ``range`` or ``rows`` and their ``aggregates``,
        and ``lookups`` with their ``table`` and ``columns``. The manual's page on feature windows lists all fields.
        Warns if the TTL of an index can truncate a window.
        """
        opened = self._connection.features(db, _features.definition_json(definition), self._blocking)
        return self._then(opened, lambda features: self._wrap_features(_features.warn_about_ttls(features)))

    def _wrap_features(self, features: _Features) -> Features:
        return Features(features)

    def create_table(
        self,
        /,
        name: str,
        columns: Mapping[str, str] | None = None,
        indexes: Index | str | Iterable[Index | str | Sequence[str]] = (),
        *,
        db: str = "",
        ttl_minutes: int | None = None,
        ttl_rows: int | None = None,
        partitions: int | None = None,
        replicas: int | None = None,
        replace: str | None = None,
        exist_ok: bool = False,
        **options: str | int | None,
    ) -> Table:
        """Create a table and open it.

        ``columns`` maps each column name to its type: ``bool``, ``smallint``, ``int``, ``bigint``, ``float``,
        ``double``, ``string``, ``date`` or ``timestamp``. A trailing ``!`` means NOT NULL. A table without columns has
        rows with a ``key`` and a ``value`` of arbitrary bytes. ``indexes`` is an :class:`Index`, a column name, or a
        list of these.

        Rows expire after ``ttl_minutes``, and each key keeps only its newest ``ttl_rows`` rows; 0 means no limit. With
        ``replace="time"``, a row replaces an earlier one that has the same time and the same key in the first index.
        With ``exist_ok``, an existing table is opened if it has these columns and indexes. If the TTL, ``partitions``,
        ``replicas`` or an option is omitted, the default of the database applies, if it has one.

        Any other keyword argument sets the table option of that name, and ``None`` keeps its default. The durability
        options, with their defaults first, are:

        * ``ack``: ``"all"`` acknowledges a write when every in-sync replica has it. ``"leader"`` does so when the
          leader has it, so a failover may lose acknowledged writes.
        * ``sync``: ``"commit"`` syncs a write to disk before acknowledging it. ``"interval:100"`` syncs every 100 ms,
          so a power loss may lose the writes of that interval.
        * ``min_insync``: 1 or more. Writes are rejected while fewer replicas are in sync. If it is omitted, the
          cluster setting ``default_min_insync`` applies.
        * ``read``: ``"permit"`` serves reads under a permit. ``"confirm"`` confirms leadership for each batch of reads,
          for machines with unreliable clocks.
        * ``min_insync_zones``: 1 or more. A write is acknowledged only once it is durable in this many zones.

        ``leader_zone`` names the preferred zone of the table's leaders. Both zone options require format level 4.
        With ``split_size_mb``, the table doubles its partitions once most of them exceed that size (format level 5).
        """
        fields, index_definitions = _table_definition(columns or {}, indexes)
        ttl = None if ttl_minutes is None and ttl_rows is None else (ttl_minutes or 0, ttl_rows or 0)
        table_options = {option: str(value) for option, value in options.items() if value is not None}
        created = self._connection.create_table(
            db,
            name,
            fields,
            index_definitions,
            ttl,
            partitions,
            replicas,
            replace,
            exist_ok,
            table_options,
            self._blocking,
        )
        return self._then(created, lambda _: self.table(name, db=db))

    def drop_table(self, name: str, *, db: str = "") -> None:
        """Drop a table with all its rows."""
        return self._connection.drop_table(db, name, self._blocking)

    def tables(self, *, db: str = "") -> list[str]:
        """List the names of the tables in a database."""
        return self._connection.tables(db, self._blocking)

    def create_db(self, name: str) -> None:
        """Create a database."""
        return self._connection.create_db(name, self._blocking)

    def drop_db(self, name: str) -> None:
        """Drop a database that has no tables."""
        return self._connection.drop_db(name, self._blocking)

    def databases(self) -> list[str]:
        """List the names of all databases."""
        return self._connection.databases(self._blocking)


class Table(BlockingExecution):
    """An open table. It remains valid when partitions move or columns are added."""

    def __init__(self, table: _Table) -> None:
        """Use :meth:`Client.table`."""
        self._table = table

    @property
    def name(self) -> str:
        """The name of the table."""
        return self._table.name

    @property
    def fields(self) -> dict[str, str]:
        """The name and type of each field of the rows that reads return."""
        return dict(self._table.fields)

    def put(self, row: Row, *, if_absent: bool = False, once: str | None = None) -> PutResult:
        """Store a row: see :meth:`put_all`."""
        return _results.combine([self._table.put([row], if_absent, once, self._blocking)])

    def put_all(self, rows: Any, *, if_absent: bool = False, once: str | None = None) -> PutResult:
        """Store rows from an iterable, a pandas DataFrame or any Arrow-compatible table, and return their number.

        ``if_absent`` skips rows that already exist with the same key, time and content. ``once`` is an idempotency key:
        if any process retries the call with the same rows in the same order, no row is stored twice. Other rows with
        the same key are rejected.

        Raises :class:`NotStoredError` if nothing was stored (:class:`RowError` if a row is invalid), and
        :class:`UnknownOutcomeError` if some rows may have been stored.
        """
        if not _frames.is_frame(rows):
            return _results.combine([self._table.put(rows, if_absent, once, self._blocking)])
        results: list[PutResult] = []
        for names, columns, request_id in _frames.batches(rows, self.fields, once):
            with _frames.after_stored_rows(_results.total_rows(results)):
                results.append(self._table.put_columns(names, columns, if_absent, request_id, self._blocking))
        return _results.combine(results)

    def put_if_newest(self, expected: Row | None, row: Row) -> bool:
        """Compare and set: store ``row`` only if ``expected`` is still the newest row of its key.

        Pass ``None`` as ``expected`` for a key without rows. Returns whether the row was stored. If several clients
        have read the same row, only one of them succeeds.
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
        """Read the newest row of a key, or ``None`` if there is none.

        ``at`` requires an exact time. ``end`` (exclusive) or ``until`` (inclusive) sets an upper bound on the time.
        """
        return self._table.get(_selection(key, index, end=end, until=until), at, self._blocking)

    def get_all(self, keys: Iterable[Key]) -> list[dict[str, Any] | None]:
        """Read the newest row of each key, in the order of ``keys``."""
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
        """Read the rows of a key, newest first, from ``start`` (inclusive) to ``end`` (exclusive).

        ``after`` is an exclusive alternative to ``start``, and ``until`` an inclusive alternative to ``end``. ``where``
        is a filter, such as ``celsius > 20 and room in ('hall', 'attic')``. ``limit`` applies after the filter.
        """
        selection = _selection(key, index, start, end, after, until, where=where)
        return self._table.scan(selection, limit, oldest_first, self._blocking)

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
        """Read the rows of each key, in the order of ``keys``: see :meth:`scan`. ``limit`` applies per key."""
        selections = [_selection(key, index, start, end, where=where) for key in keys]
        return self._table.scan_all(selections, limit, oldest_first, self._blocking)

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
        """Iterate over the rows of a key without loading them all into memory: see :meth:`scan`."""
        return self._iterate(self._table.stream(_selection(key, index, start, end, where=where), limit, oldest_first))

    def aggregate(
        self,
        /,
        key: Key = _aggregates.ALL_KEYS,
        *,
        keys: Iterable[Key] | None = None,
        start: Time | None = None,
        end: Time | None = None,
        where: str | None = None,
        every: str | None = None,
        window: str | None = None,
        zone: str | None = None,
        fill: bool | str | float = False,
        lookback: bool | str = False,
        origin: datetime | date | str | None = None,
        offset: str | None = None,
        wall_clock: bool = False,
        by: Columns = (),
        index: str | None = None,
        **functions: bool | Columns,
    ) -> Aggregates:
        """Run an aggregate query over one key, several ``keys`` or the whole table.

        The functions are keyword arguments: ``count``, ``sum``, ``avg``, ``min``, ``max``, ``first``, ``last``,
        ``distinct``, ``median``, percentiles such as ``p95`` or ``p99_9``, ``variance``, ``stddev``, ``var_pop``,
        ``stddev_pop``, ``delta``, ``increase``, ``rate``, ``twa``, ``mode``, and with any number ``top3``, ``bottom3``,
        ``frequent3`` and ``lag1``. Each takes one or more column names: ``avg="celsius"`` produces the field
        ``avg_celsius``. ``count=True`` counts rows.

        ``every`` groups rows into time buckets, such as ``15m``, ``1h``, ``1d`` or ``1mo``, in a time ``zone`` such as
        ``Europe/Lisbon``. ``fill`` includes empty buckets. With ``window="24h"``, each result covers the 24 hours
        before the end of its bucket. ``by`` groups by columns, and ``where`` is a filter as in :meth:`scan`.

        ``fill="previous"``, ``fill="linear"`` or a constant such as ``fill=0`` also replaces null aggregates.
        ``wall_clock`` keeps the buckets on the wall clock across a clock change. So do ``origin``, a time at which a
        bucket starts, and ``offset``, which moves all buckets by a length such as ``-6h``.

        With ``lookback="1d"``, ``delta``, ``increase`` and ``rate`` include the step from the previous bucket. They and
        ``fill`` also continue from the values up to that long before ``start``. ``lookback=True`` sets no limit.

        The result is a list with one row per group and bucket, and has ``to_pandas()`` and ``to_arrow()``.
        """
        parameters = _aggregates.query_parameters(
            where=where,
            every=every,
            window=window,
            zone=zone,
            fill=fill if fill is None or isinstance(fill, bool) else str(fill),
            lookback=lookback,
            origin=origin.isoformat() if isinstance(origin, date) else origin,
            offset=offset,
            wall_clock=wall_clock,
            by=by,
            **functions,
        )
        selection = _selection("", index, start, end)
        result = self._table.aggregate(selection, _aggregates.selected_keys(key, keys), parameters, self._blocking)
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
        return self._table.count(_selection(key, index, start, end, after, until, where=where), self._blocking)

    def delete(
        self,
        key: Key,
        *,
        start: Time | None = None,
        end: Time | None = None,
        index: str | None = None,
        after: Time | None = None,
        until: Time | None = None,
        expired: bool | None = None,
    ) -> None:
        """Delete the rows of a key from all indexes, optionally only in a time range as in :meth:`scan`.

        A row that has expired in the key's index may be live in another. ``expired=True`` deletes it too, by reading
        the other indexes entirely, and ``expired=False`` leaves it. By default, the call warns about such rows.
        """
        selection = _selection(key, index, start, end, after, until)
        finish = _warn_about_remaining_rows if expired is None else _ignore
        return self._then(self._table.delete(selection, bool(expired), self._blocking), finish)

    def add_column(self, name: str, kind: str) -> None:
        """Add a column, which is null in existing rows. ``kind`` is a type as in :meth:`Client.create_table`."""
        return self._table.add_column(name, kind, self._blocking)

    def add_index(self, index: Index | str | Sequence[str]) -> int:
        """Add an index and wait until it is backfilled.

        Returns the number of rows that the index omits because they have no valid time, and warns if there are any.
        """
        return self._then(self._table.add_index(*_index_definition(index), self._blocking), _warn_about_omitted_rows)

    def drop_index(self, name: str) -> None:
        """Drop an index. Its rows remain in the other indexes."""
        return self._table.drop_index(name, self._blocking)

    def set_options(self, /, *, replicas: int | None = None, **options: str | int | None) -> None:
        """Change the number of replicas, or options such as ``min_insync="majority"``, in one step.

        The cluster adds or removes the replicas in the background. ``None`` keeps a value.
        """
        changes = {"replicas": replicas, **options}
        assignments = [(name, str(value)) for name, value in changes.items() if value is not None]
        return self._table.set_options(assignments, self._blocking)

    def set_ttl(self, *, minutes: int = 0, rows: int = 0, index: str | None = None) -> None:
        """Expire rows that are older than ``minutes``, or beyond the newest ``rows`` of their key. 0 means no limit."""
        return self._table.set_ttl((minutes, rows), index, self._blocking)

    def staleness(self) -> float | None:
        """Return how many seconds a standby cluster may lag behind its primary for this table.

        The result is 0 on any other cluster, and ``None`` until the standby's first copy is complete.
        """
        return self._table.staleness(self._blocking)

    def rows(self, *, where: str | None = None) -> Iterator[dict[str, Any]]:
        """Iterate over all rows, or those that match the filter ``where``, in no particular order."""
        return self._iterate(self._table.rows(False, where))

    def newest(self, *, where: str | None = None) -> Iterator[dict[str, Any]]:
        """Iterate over the newest row of each key, in no particular order. ``where`` filters these newest rows."""
        return self._iterate(self._table.rows(True, where))

    def watch(self, *keys: Key, after: str | None = None, index: str | None = None, where: str | None = None) -> Watch:
        """Watch for new rows of these keys, or of the whole table.

        Every row that is stored after this call returns is reported exactly once. Rows are delayed while their
        partition has no leader. To resume an earlier watch of the same keys, pass its token as ``after``. ``where`` is
        a filter as in :meth:`scan`.
        """
        started = self._table.watch(list(keys), index, after, where, self._blocking)
        return self._then(started, lambda rows_and_token: self._wrap_watch(*rows_and_token))

    def _wrap_watch(self, rows: _Rows, token: str) -> Watch:
        return Watch(rows, token)

    def batches(
        self,
        key: Key = _aggregates.ALL_KEYS,
        *,
        keys: Iterable[Key] | None = None,
        columns: Columns | None = None,
        start: Time | None = None,
        end: Time | None = None,
        where: str | None = None,
        index: str | None = None,
    ) -> Batches:
        """Prepare a columnar scan of one key, several ``keys`` or the whole table, which need not fit in memory.

        ``columns`` selects fields, and defaults to all that the table has now. ``start``, ``end`` and ``where`` select
        rows as in :meth:`scan`. The rows of a key arrive newest first, and the keys in no particular order.
        """
        if isinstance(columns, str):
            columns = [columns]
        names = None if columns is None else list(columns)
        if names == []:
            raise ValueError("columns must not be empty: name a field, or omit columns to read all fields")

        selection = _selection("", index, start, end, where=where)
        scan = self._table.scan_columns(selection, _aggregates.selected_keys(key, keys), names, self._blocking)
        return self._then(scan, self._wrap_scan)

    def _wrap_scan(self, scan: _Scan) -> Batches:
        return Batches(scan)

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
        if key is None and (start, end, index, after, until) != (None, None, None, None, None):
            raise ValueError("start, end, after, until and index need a key: pass one, omit them, or use batches()")
        selection = _selection("", index, start, end, after, until, where=where)
        frame = self._table.read_frame(selection, None if key is None else [key], self._blocking)
        return self._then(frame, _frames.from_stream)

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
        return _frames.to_pandas(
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
