"""The results of columnar scans."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from . import _frames

if TYPE_CHECKING:
    import pyarrow

    from ._stela import Scan


class Batches:
    """A columnar scan, which DuckDB, Polars, pandas and PyArrow read as an Arrow stream.

    The object holds no rows. Each use reads the table's current rows, with the columns of :meth:`Table.batches`.
    """

    def __init__(self, scan: Scan) -> None:
        """Use :meth:`stela.Table.batches`."""
        self._scan = scan

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Return a new stream for the Arrow PyCapsule interface. ``requested_schema`` is ignored.

        If the scan fails, the library that reads the stream raises its own exception, with Stela's message.
        """
        return self._scan.stream()

    def __iter__(self) -> Iterator[pyarrow.RecordBatch]:
        """Iterate over the record batches. Raises :class:`Error` if the scan fails."""
        cursor = self._scan.cursor()
        while (frame := cursor.fetch(True)) is not None:
            yield from _frames.from_stream(frame).to_batches()
