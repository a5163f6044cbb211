"""The result of a put."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any, TypeAlias

#: The rows that were added, have replaced others, were skipped, and had expired.
Counts: TypeAlias = tuple[int, int, int, int]


class PrecisionWarning(UserWarning):
    """A put has rounded times to the unit of their column, and its rows have replaced others."""


class PutResult(int):
    """The number of rows that a put has stored or found stored, apart from those that had expired.

    Its attributes count each row once: as ``added``, as ``replaced`` if it took the place of a row with the same key
    and time, as ``skipped`` by ``if_absent`` or ``once``, or as ``expired`` if it is too old for the TTL. They are
    ``None`` if the cluster could not tell. ``rounded`` counts the rows with a time that is finer than its column.
    """

    added: int | None
    replaced: int | None
    skipped: int | None
    expired: int | None
    rounded: int

    def __new__(cls, rows: int, counts: Counts | None = None, rounded: int = 0) -> PutResult:
        result = super().__new__(cls, rows - counts[3] if counts else rows)
        result.added, result.replaced, result.skipped, result.expired = counts or (None, None, None, None)
        result.rounded = rounded
        return result


def total_rows(results: Sequence[PutResult]) -> int:
    """Return the number of rows that the puts have sent."""
    return sum(result + (result.expired or 0) for result in results)


def combine(results: Sequence[PutResult]) -> PutResult:
    """Add the results of the batches of one call, and warn if rounding may have made rows replace each other."""
    combined = results[0] if len(results) == 1 else _add(results)
    if combined.rounded and combined.replaced:
        text = (
            f"{combined.rounded} rows have times that were rounded to the unit of their column, and"
            f" {combined.replaced} rows have replaced others: to keep all digits, use a bigint time column with the"
            " unit us or ns"
        )
        warnings.warn(text, PrecisionWarning, stacklevel=3)
    return combined


def _add(results: Sequence[PutResult]) -> PutResult:
    rounded = sum(result.rounded for result in results)
    if any(result.added is None for result in results):
        return PutResult(sum(results), None, rounded)

    names = ("added", "replaced", "skipped", "expired")
    counts: Any = tuple(sum(getattr(result, name) for result in results) for name in names)
    return PutResult(total_rows(results), counts, rounded)
