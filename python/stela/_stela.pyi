"""The Rust extension module. Methods with a ``blocking`` argument either block or return an awaitable."""

from typing import Any

__version__: str

class Error(Exception):
    """A request failed."""

    #: The numeric error code.
    code: int

class NotStoredError(Error):
    """A write failed, and none of its rows were stored."""

class QuotaExceededError(NotStoredError):
    """The database has reached its storage quota. Delete rows or raise the quota before retrying."""

class RateLimitedError(NotStoredError):
    """The database exceeds its write rate quota, and the client's timeout does not allow waiting for a retry."""

    #: The delay before a retry, in seconds.
    retry_after: float

class RowError(NotStoredError):
    """A row is invalid for the table's schema."""

    #: The position of the row in the call, starting at 1.
    number: int
    #: The values of the row by column name.
    row: dict[str, Any] | None

class UnknownOutcomeError(Error):
    """A write failed, but some or all of its rows may have been stored."""

def connect(
    nameservers: list[str],
    cluster: str | None,
    timeout: float,
    credentials: list[str | None],
    zone: str | None,
    blocking: bool,
) -> Any: ...

class Features:
    inputs: list[tuple[str, str]]
    fields: list[tuple[str, str]]
    key_fields: list[str]
    required_fields: list[str]
    time_field: str
    time_units: dict[str, str]
    warnings: list[str]
    def get_all(self, entities: Any, blocking: bool) -> Any: ...
    def training_set(self, columns: dict[str, Any]) -> tuple[list[list[bytes]], list[str]]: ...

class Connection:
    def features(self, db: str, definition: str, blocking: bool) -> Any: ...
    cluster: str
    def close(self) -> None: ...
    def create_table(
        self,
        db: str,
        name: str,
        columns: list[tuple[str, str, bool]],
        indexes: list[tuple[str, list[str], str | None, str | None]],
        ttl: tuple[int, int] | None,
        partitions: int | None,
        replicas: int | None,
        replace: str | None,
        exist_ok: bool,
        options: dict[str, str],
        blocking: bool,
    ) -> Any: ...
    def drop_table(self, db: str, name: str, blocking: bool) -> Any: ...
    def create_db(self, name: str, blocking: bool) -> Any: ...
    def drop_db(self, name: str, blocking: bool) -> Any: ...
    def databases(self, blocking: bool) -> Any: ...
    def tables(self, db: str, blocking: bool) -> Any: ...
    def table(self, db: str, name: str, follower_reads: bool, blocking: bool) -> Any: ...

class Table:
    name: str
    db: str
    fields: list[tuple[str, str]]
    def put(self, rows: Any, if_absent: bool, once: str | None, blocking: bool) -> Any: ...
    def put_columns(
        self,
        names: list[str],
        columns: list[tuple[list[Any], str | None]],
        if_absent: bool,
        once: str | None,
        blocking: bool,
    ) -> Any: ...
    def put_if_newest(self, expected: Any, row: Any, blocking: bool) -> Any: ...
    def get(self, which: dict[str, Any], at: Any, blocking: bool) -> Any: ...
    def get_all(self, keys: Any, blocking: bool) -> Any: ...
    def scan(
        self, which: dict[str, Any], limit: int | None, oldest_first: bool, as_columns: bool, blocking: bool
    ) -> Any: ...
    def scan_all(self, whiches: list[dict[str, Any]], limit: int | None, oldest_first: bool, blocking: bool) -> Any: ...
    def stream(self, which: dict[str, Any], limit: int | None, oldest_first: bool) -> Rows: ...
    def add_column(self, name: str, kind: str, blocking: bool) -> Any: ...
    def add_index(self, name: str, columns: list[str], time: str | None, unit: str | None, blocking: bool) -> Any: ...
    def drop_index(self, name: str, blocking: bool) -> Any: ...
    def staleness(self, blocking: bool) -> Any: ...
    def set_ttl(self, limits: tuple[int, int], index: str | None, blocking: bool) -> Any: ...
    def aggregate(
        self, which: dict[str, Any], keys: list[Any] | None, words: list[tuple[str, str]], blocking: bool
    ) -> Any: ...
    def count(self, which: dict[str, Any], blocking: bool) -> Any: ...
    def delete(self, which: dict[str, Any], blocking: bool) -> Any: ...
    def rows(self, newest: bool, condition: str | None, as_columns: bool) -> Rows: ...
    def watch(
        self, keys: list[Any], index: str | None, after: str | None, condition: str | None, blocking: bool
    ) -> Any: ...

class Rows:
    def wait(self, blocking: bool) -> Any: ...
    def take(self) -> Any: ...

class Completions:
    def fileno(self) -> int: ...
    def take(self) -> list[int]: ...

class Request:
    def start(self, completions: Completions, id: int) -> None: ...
    def cancel(self) -> None: ...
    def result(self) -> Any: ...

def bind(filter: str, values: list[Any]) -> str: ...
