"""Seeded data sets for the storage benchmark. They are generated in chunks, so that their size is not limited by RAM.

The first column of each set is the key, and the second is the time. Rows are in ascending order of time.
"""

import pathlib
from abc import ABC, abstractmethod

import numpy as np
import pyarrow as pa  # type: ignore[import-untyped]
import pyarrow.compute as pc  # type: ignore[import-untyped]
import pyarrow.parquet as pq  # type: ignore[import-untyped]

START_MS = 1_704_067_200_000
TIMESTAMP = pa.timestamp("ms", "UTC")
# The number of sources in A and R, each of which reports once per interval. Sizes must be multiples of it.
SOURCES, REPORT_INTERVAL_MS = 1000, 10_000
ROWS_PER_FILE = 1_000_000
RANDOM_VALUE_BYTES = 100


class DataSet(ABC):
    """A stream of rows, which is determined by the seed, the planned size and the sizes that are taken from it."""

    has_schema = True
    # The columns of the group-by query: the average of `averaged` for each value of `grouped`.
    grouped, averaged = "", ""

    def __init__(self, planned_rows: int, seed: int) -> None:
        """Starts the stream at its first row."""
        self.planned_rows, self.position, self.random = planned_rows, 0, np.random.default_rng(seed)

    @abstractmethod
    def generate(self, numbers: np.ndarray) -> pa.Table:
        """Returns the rows with the given consecutive row numbers."""

    def take(self, count: int) -> pa.Table:
        """Returns the next rows."""
        self.position += count
        return self.generate(np.arange(self.position - count, self.position))

    def write(self, count: int, directory: pathlib.Path) -> "Files":
        """Writes the next rows to Parquet files, so that every system loads the same rows."""
        files, end = Files(), self.position + count
        while self.position < end:
            path = directory / f"{self.position:012}.parquet"
            files.add(path, self.take(min(ROWS_PER_FILE, end - self.position)))
        return files


class Files:
    """Parquet files with consecutive rows of a data set."""

    def __init__(self) -> None:
        """Starts without files."""
        self.paths: list[pathlib.Path] = []
        self.rows = self.row_bytes = 0

    def add(self, path: pathlib.Path, table: pa.Table) -> None:
        """Writes a file, and adds the size that its rows have in Stela's row format to `row_bytes`."""
        pq.write_table(table, path)
        self.paths.append(path)
        self.rows += len(table)
        # A row has a header of 3 bytes and a null bitmap. A number takes 8 bytes, and a string 4 plus its length.
        self.row_bytes += len(table) * (3 + (table.num_columns + 7) // 8)
        for column in table.columns:
            is_string = column.type in (pa.string(), pa.binary())
            self.row_bytes += 4 * len(table) + pc.sum(pc.binary_length(column)).as_py() if is_string else 8 * len(table)

    def averages(self, grouped: str, averaged: str) -> dict[str, float]:
        """Computes the expected result of the group-by query."""
        partials = [
            pq.read_table(path, columns=[grouped, averaged])
            .group_by(grouped)
            .aggregate([(averaged, "sum"), (averaged, "count")])
            for path in self.paths
        ]
        total, count = f"{averaged}_sum", f"{averaged}_count"
        merged = pa.concat_tables(partials).group_by(grouped).aggregate([(total, "sum"), (count, "sum")])
        return {row[grouped]: row[f"{total}_sum"] / row[f"{count}_sum"] for row in merged.to_pylist()}


def periodic_reports(numbers: np.ndarray) -> tuple[pa.Array, pa.Array]:
    """Returns the keys and times of rows that all sources report in turn."""
    names = pa.array([f"host_{source}" for source in range(SOURCES)])
    return names.take(numbers % SOURCES), pa.array(START_MS + numbers // SOURCES * REPORT_INTERVAL_MS, TIMESTAMP)


class HostMetrics(DataSet):
    """Set A: each host reports 10 doubles, which are random walks rounded to whole percent."""

    FIELDS = ("user", "system", "idle", "nice", "iowait", "irq", "softirq", "steal", "guest", "guest_nice")
    grouped, averaged = "host", "usage_user"

    def __init__(self, planned_rows: int, seed: int) -> None:
        """Chooses the starting point of each walk."""
        super().__init__(planned_rows, seed)
        self.levels = self.random.uniform(0, 100, (SOURCES, len(self.FIELDS)))

    def generate(self, numbers: np.ndarray) -> pa.Table:
        """Advances all walks by one step per report."""
        reports = []
        for _ in range(len(numbers) // SOURCES):
            self.levels = (self.levels + self.random.standard_normal(self.levels.shape)).clip(0, 100)
            reports.append(np.rint(self.levels))
        names = ["host", "at", *(f"usage_{field}" for field in self.FIELDS)]
        return pa.table([*periodic_reports(numbers), *np.concatenate(reports).T], names=names)


class Zipf:
    """A distribution in which rank n is drawn 1/n as often as the first rank."""

    def __init__(self, ranks: int) -> None:
        """Computes the cumulative weights."""
        self.cumulative = np.cumsum(1 / np.arange(1, ranks + 1))

    def draw(self, random: np.random.Generator, count: int) -> np.ndarray:
        """Returns ranks, counted from 0."""
        return np.searchsorted(self.cumulative, random.uniform(0, self.cumulative[-1], count))


class Payments(DataSet):
    """Set B: 30 days of payments with distinct times. Cards and merchants follow Zipf's law; amounts are log-normal."""

    ROWS_PER_CARD, MERCHANTS, DURATION_MS = 15, 20_000, 30 * 86_400_000
    SUFFIXES = ("Market", "and Sons", "Trading", "Shop", "Ltd", "Corner", "Online", "Depot")
    CATEGORIES = ("books", "clothing", "electronics", "fuel", "garden", "groceries", "health", "home", "other", "pets",
                  "restaurants", "sports", "toys", "travel")  # fmt: skip
    grouped, averaged = "category", "amount"

    def __init__(self, planned_rows: int, seed: int) -> None:
        """Chooses the cards and the merchants."""
        super().__init__(planned_rows, seed)
        cards = planned_rows // self.ROWS_PER_CARD
        self.cards = pa.array([f"c{number:015x}" for number in self.random.integers(1 << 60, size=cards).tolist()])
        self.card_order = self.random.permutation(cards)
        suffixes = self.random.choice(self.SUFFIXES, self.MERCHANTS)
        self.merchants = pa.array([f"{self.word()} {self.word()} {suffix}" for suffix in suffixes])
        self.categories = pa.array(self.random.choice(self.CATEGORIES, self.MERCHANTS))
        self.card_ranks, self.merchant_ranks = Zipf(cards), Zipf(self.MERCHANTS)
        self.last_time_ms = START_MS

    def word(self) -> str:
        """Returns a pronounceable word of two to four syllables."""
        syllables = self.random.integers(70, size=self.random.integers(2, 5)).tolist()
        return "".join("bdfgklmnprstvz"[number // 5] + "aeiou"[number % 5] for number in syllables).capitalize()

    def generate(self, numbers: np.ndarray) -> pa.Table:
        """Draws independent payments, except that every 15th goes to the next card, so that each card has a row."""
        count = len(numbers)
        next_cards = self.card_order[numbers // self.ROWS_PER_CARD % len(self.cards)]
        cards = np.where(numbers % self.ROWS_PER_CARD == 0, next_cards, self.card_ranks.draw(self.random, count))
        merchants = self.merchant_ranks.draw(self.random, count)
        times = self.last_time_ms + self.random.geometric(min(self.planned_rows / self.DURATION_MS, 1), count).cumsum()
        self.last_time_ms = int(times[-1])
        return pa.table(
            {
                "card": self.cards.take(cards),
                "at": pa.array(times, TIMESTAMP),
                "merchant": self.merchants.take(merchants),
                "category": self.categories.take(merchants),
                "amount": self.random.lognormal(3.3, 1.1, count).round(2),
            }
        )


class RandomValues(DataSet):
    """Set R: incompressible values of 100 random bytes, in a table without a schema."""

    has_schema = False

    def generate(self, numbers: np.ndarray) -> pa.Table:
        """Draws one value per report."""
        buffer = pa.py_buffer(self.random.bytes(len(numbers) * RANDOM_VALUE_BYTES))
        values = pa.Array.from_buffers(pa.binary(RANDOM_VALUE_BYTES), len(numbers), [None, buffer])
        return pa.table([*periodic_reports(numbers), values.cast(pa.binary())], names=["key", "time", "value"])


DATA_SETS: dict[str, type[DataSet]] = {"A": HostMetrics, "B": Payments, "R": RandomValues}
