"""Generates queries whose result SQL defines completely, in the syntax that DuckDB shares with PostgreSQL."""

import math
import random
from collections.abc import Callable
from datetime import date, datetime, timedelta
from typing import Any, NamedTuple

from generated_rows import COLUMNS, EVENTS, READINGS, SENSORS, Table

COMPARISONS = ["=", "<>", "<", "<=", ">", ">="]
GROUP_COLUMNS = ["sensor", "room", "note", "storey", "device", "ok", "due", "ratio", "extreme"]
SUMMABLE_COLUMNS = ["storey", "device", "amount", "counter", "celsius", "ratio", "extreme"]


class Query(NamedTuple):
    """A statement, whether it defines the order of its rows, and the values of its parameters."""

    text: str
    is_ordered: bool = False
    parameters: tuple[Any, ...] = ()


def literal(value: Any) -> str:
    """Returns a value in SQL."""
    match value:
        case None:
            return "NULL"
        case datetime():
            return f"'{value:%Y-%m-%d %H:%M:%S.%f}'"
        case date():
            return f"DATE '{value}'"
        case str():
            return "'" + value.replace("'", "''") + "'"
        case float() if not math.isfinite(value):
            return f"CAST('{value}' AS double precision)"
        case _:
            return str(value)


class Source:
    """A table in a FROM clause. Its methods return random expressions over the table."""

    def __init__(self, rng: random.Random, alias: str = "a", table: Table | None = None) -> None:
        """Uses the given table, or a random one."""
        self.rng = rng
        self.alias = alias
        self.table = table or rng.choice([READINGS, READINGS, EVENTS])

    def __str__(self) -> str:
        """Returns the item of the FROM clause."""
        return f"{self.table.name} {self.alias}"

    def column(self, among: list[str] | None = None) -> str:
        """Returns a qualified column name."""
        return f"{self.alias}.{self.rng.choice([name for name in self.table.columns if not among or name in among])}"

    def key_columns(self) -> list[str]:
        """Returns the key columns of an index."""
        names = self.rng.choice(self.table.indexes).columns
        return [f"{self.alias}.{name}" for name in ([names] if isinstance(names, str) else names)]

    def value(self, column: str) -> Any:
        """Returns the value of a column in some row."""
        return self.rng.choice(self.table.rows)[column.partition(".")[2]]

    def operand(self, column: str) -> str:
        """Returns a literal to compare with a column: a stored value, or a nearby one that its type may not hold."""
        name = column.partition(".")[2]
        value = self.value(column)

        if isinstance(value, datetime):
            value += timedelta(microseconds=self.rng.choice([0, 0, 0, -1000, 1000, -1, 500]))
            return self.rng.choice(["", "TIMESTAMP ", "TIMESTAMPTZ "]) + literal(value)
        if value is not None and self.rng.random() < 0.15:
            if COLUMNS[name].type in ("smallint", "int"):
                value += self.rng.choice([0.5, 0.0, 2**16, 2**32])
            elif isinstance(value, str):
                value += self.rng.choice([" ", "|", "x"])
        return literal(value)

    def operands(self, column: str) -> str:
        """Returns the items of an IN list, which may repeat."""
        return ", ".join(self.operand(column) for _ in range(self.rng.randint(1, 6)))

    def predicate(self, depth: int = 2) -> str:
        """Returns a boolean expression."""
        rng = self.rng
        negation = rng.choice(["", "", "NOT "])
        if depth and rng.random() < 0.35:
            return f"{negation}({self.predicate(depth - 1)} {rng.choice(['AND', 'OR'])} {self.predicate(depth - 1)})"

        column = self.column()
        operator = rng.choice(COMPARISONS)
        pattern = rng.choice(["o%", "o_", "%h", "h%", "%", "ro%f", "n%", "ok"])
        choices = [
            *[f"{column} {operator} {self.operand(column)}"] * 4,
            f"{self.operand(column)} {operator} {column}",
            f"{column} {negation}IN ({self.operands(column)})",
            f"{column} {negation}BETWEEN {self.operand(column)} AND {self.operand(column)}",
            f"{column} IS {negation}NULL",
            f"{column} IS {negation}DISTINCT FROM {self.operand(column)}",
            f"({column} {operator} {self.operand(column)}) IS {negation}{rng.choice(['TRUE', 'FALSE'])}",
            f"{self.column(['sensor', 'room', 'note'])} {negation}{rng.choice(['LIKE', 'ILIKE'])} '{pattern}'",
            f"{negation}{self.alias}.ok",
            f"{self.number()} {operator} {self.number()}",
        ]
        return f"({rng.choice(choices)})"

    def key_filter(self) -> str:
        """Returns a predicate that selects some keys of an index."""
        return " AND ".join(
            self.rng.choice(
                [
                    f"{column} = {self.operand(column)}",
                    f"{column} IN ({self.operands(column)})",
                    f"({column} = {self.operand(column)} OR {column} = {self.operand(column)})",
                ]
            )
            for column in self.key_columns()
        )

    def filter(self, key_probability: float = 0.45) -> str:
        """Returns the contents of a WHERE clause, with any of keys, time bounds and other predicates."""
        time = f"{self.alias}.ts"
        terms = [
            (key_probability, self.key_filter()),
            (0.3, f"{time} {self.rng.choice(['>', '>='])} {self.operand(time)}"),
            (0.3, f"{time} {self.rng.choice(['<', '<='])} {self.operand(time)}"),
            (0.55, self.predicate()),
        ]
        self.rng.shuffle(terms)
        return " AND ".join(term for probability, term in terms if self.rng.random() < probability) or "TRUE"

    def number(self) -> str:
        """Returns a finite numeric expression."""
        templates = ["@amount", "@celsius", "@amount * 2 - 7", "@amount / 3", "@amount % 5", "abs(@celsius)"]
        templates += ["@celsius + @amount", "coalesce(@amount, 0)", "length(@sensor)", "extract(hour FROM @ts)"]
        return self.rng.choice(templates).replace("@", f"{self.alias}.")

    def projection(self) -> str:
        """Returns the items of a select list."""
        expressions = [
            *(self.column() for _ in range(8)),
            self.number(),
            f"lower({self.alias}.sensor) || '!'",
            f"CASE WHEN {self.predicate(0)} THEN {self.column()} END",
        ]
        return _aliased(self.rng.sample(expressions, self.rng.randint(1, 4)), f"{self.alias}_")

    def bucket(self) -> str:
        """Returns the time bucket of a row."""
        time = f"{self.alias}.ts"
        width = self.rng.choice(["15 minutes", "1 hour", "7 hours", "1 day", "7 days"])
        unit = self.rng.choice(["minute", "hour", "day", "week", "month", "year"])
        seconds = self.rng.choice([900, 3600, 10_000, 86_400])
        choices = [
            f"time_bucket(INTERVAL '{width}', {time})",
            f"time_bucket(INTERVAL '{width}', {time}, TIMESTAMP '2025-12-30 06:15:00')",
            f"date_trunc('{unit}', {time})",
            f"floor(extract(epoch FROM {time}) / {seconds}) * {seconds}",
        ]
        return self.rng.choice(choices)

    def basic_aggregate(self) -> str:
        """Returns an aggregate that tablets can compute, and that is also a window function."""
        ordered = self.column([name for name in COLUMNS if name != "ok"])
        summable = self.column(SUMMABLE_COLUMNS)
        # An engine may average in floating point, where the large values of `counter` cancel each other inexactly.
        averaged = self.column([name for name in SUMMABLE_COLUMNS if name != "counter"])
        choices = ["count(*)", f"count({self.column()})", f"min({ordered})", f"max({ordered})"]
        return self.rng.choice([*choices, f"sum({summable})", f"avg({averaged})"])

    def aggregate(self) -> str:
        """Returns any aggregate."""
        others = [
            f"count(DISTINCT {self.column()})",
            f"sum({self.number()})",
            f"{self.rng.choice(['median', 'var_pop', 'stddev_samp'])}({self.alias}.celsius)",
            f"bool_or({self.alias}.ok)",
            f"{self.basic_aggregate()} FILTER (WHERE {self.predicate(0)})",
        ]
        return self.rng.choice(others) if self.rng.random() < 0.15 else self.basic_aggregate()

    def sort_key(self) -> str:
        """Returns an item of an ORDER BY clause."""
        return self.column() + self.rng.choice(["", " DESC", " NULLS FIRST", " DESC NULLS LAST"])

    def window(self) -> str:
        """Returns a call of a window function. Those that depend on the order of ties are also ordered by `id`."""
        rng = self.rng
        partition = rng.choice(["", f"PARTITION BY {self.alias}.sensor", f"PARTITION BY {self.column(GROUP_COLUMNS)}"])
        by_time = f"{partition} ORDER BY {self.alias}.ts{rng.choice(['', ' DESC'])}"
        total_order = f"{by_time}, {self.alias}.id"
        rows = f"ROWS BETWEEN {rng.choice([1, 5, 'UNBOUNDED'])} PRECEDING AND {rng.choice([0, 2])} FOLLOWING"
        interval = f"RANGE BETWEEN INTERVAL '{rng.choice(['15 minutes', '3 hours'])}' PRECEDING AND CURRENT ROW"

        choices = [
            f"{rng.choice(['row_number()', 'ntile(4)'])} OVER ({total_order})",
            f"{rng.choice(['rank', 'dense_rank', 'cume_dist'])}() OVER ({partition} ORDER BY {self.sort_key()})",
            f"{rng.choice(['lag', 'lead'])}({self.column()}, {rng.randint(1, 3)}) OVER ({total_order})",
            f"{rng.choice(['first_value', 'last_value'])}({self.column()}) OVER ({total_order} {rows})",
            f"{self.basic_aggregate()} OVER ({total_order} {rows})",
            f"{self.basic_aggregate()} OVER ({by_time} {interval})",
            f"{self.basic_aggregate()} OVER ({rng.choice([partition, by_time])})",
        ]
        return rng.choice(choices)


def _aliased(expressions: list[str], prefix: str) -> str:
    return ", ".join(f"{expression} AS {prefix}{number}" for number, expression in enumerate(expressions))


def _limit(rng: random.Random) -> str:
    return f"LIMIT {rng.choice([1, 2, 10, 100, 300])}{rng.choice(['', '', '', ' OFFSET 3'])}"


def _scan(rng: random.Random) -> Query:
    source = Source(rng, table=rng.choice([None, None, None, SENSORS]))
    body = f"{source.projection()} FROM {source} WHERE {source.filter()}"
    choices = [
        *[Query(f"SELECT {body}")] * 3,
        Query(f"SELECT DISTINCT {body}"),
        Query(f"SELECT {body} ORDER BY {source.sort_key()}, a.id {_limit(rng)}", is_ordered=True),
        Query(f"SELECT count(*) FROM (SELECT {body} {_limit(rng)}) limited"),
    ]
    return rng.choice(choices)


def _newest(rng: random.Random) -> Query:
    source = Source(rng)
    columns = rng.choice(["*", source.projection()])
    order = f"a.ts {rng.choice(['DESC', 'DESC', 'DESC', 'ASC'])}"

    # The times of readings repeat, so a query either breaks the ties or cannot tell the tied rows apart.
    if source.table is READINGS:
        columns, order = rng.choice([("a.ts", order), (columns, f"{order}, a.id")])

    where = source.filter(key_probability=0.8)
    parameters: tuple[Any, ...] = ()
    if rng.random() < 0.4:
        terms = [(column, "=") for column in source.key_columns()]
        terms += [("a.ts", operator) for operator in rng.sample(["<", "<=", ">", ">="], rng.randint(0, 2))]
        where = " AND ".join(f"{column} {operator} ${number}" for number, (column, operator) in enumerate(terms, 1))
        parameters = tuple(source.value(column) for column, _ in terms)

    text = f"SELECT {columns} FROM {source} WHERE {where} ORDER BY {order} {_limit(rng)}"
    return Query(text, is_ordered=True, parameters=parameters)


def _grouped(rng: random.Random, source: Source, groups: list[str], tables: str) -> Query:
    groups = list(dict.fromkeys(groups))
    aggregates = [source.aggregate() for _ in range(rng.randint(1, 4))]
    select = f"SELECT {_aliased(groups + aggregates, 'c')} FROM {tables} WHERE {source.filter()}"
    if not groups:
        return Query(select)

    positions = ", ".join(str(number + 1) for number in range(len(groups)))
    choices = [
        Query(f"{select} GROUP BY {', '.join(groups)}"),
        Query(f"{select} GROUP BY {positions} HAVING count(*) > {rng.randint(1, 3)}"),
        Query(f"{select} GROUP BY {positions} ORDER BY {positions} {_limit(rng)}", is_ordered=True),
    ]
    return rng.choice(choices)


def _group(rng: random.Random) -> Query:
    source = Source(rng)
    return _grouped(rng, source, [source.column(GROUP_COLUMNS) for _ in range(rng.randint(0, 2))], str(source))


def _bucket(rng: random.Random) -> Query:
    source = Source(rng, table=rng.choice([None, None, None, SENSORS]))
    groups = [source.bucket(), *(source.column(GROUP_COLUMNS) for _ in range(rng.randint(0, 1)))]
    return _grouped(rng, source, groups, str(source))


def _join(rng: random.Random) -> Query:
    left = Source(rng)
    right = Source(rng, "b", rng.choice([SENSORS, SENSORS, EVENTS]))
    condition = "a.sensor = b.sensor"
    if right.table is EVENTS:
        recent = f"{condition} AND b.ts BETWEEN a.ts - INTERVAL '1 hour' AND a.ts"
        condition = rng.choice([recent, "a.ts = b.ts", "a.amount = b.amount AND a.ok = b.ok"])
    if rng.random() < 0.4:
        condition += f" AND {rng.choice([left, right]).filter()}"

    tables = f"{left} {rng.choice(['INNER', 'LEFT', 'RIGHT', 'FULL'])} JOIN {right} ON {condition}"
    if rng.random() < 0.2:
        tables += " LEFT JOIN sensors c ON c.id = b.amount"
    if rng.random() < 0.4:
        return _grouped(rng, left, [right.column(GROUP_COLUMNS)], tables)

    where = rng.choice([left.filter(), right.filter(), f"{left.key_filter()} OR {right.predicate()}"])
    return Query(f"SELECT {left.projection()}, {right.projection()} FROM {tables} WHERE {where}")


def _window(rng: random.Random) -> Query:
    source = Source(rng)
    windows = _aliased([source.window() for _ in range(rng.randint(1, 2))], "w")
    rows = f"FROM {source} WHERE {source.filter()}"
    ranked = f"SELECT *, row_number() OVER (PARTITION BY a.sensor ORDER BY a.ts DESC, a.id) AS n {rows}"
    buckets = f"SELECT {source.bucket()} AS bucket, sum(a.amount) AS total {rows} GROUP BY 1"

    # An outer filter or limit must not change the rows that a window sees.
    choices = [
        *[Query(f"SELECT a.id, {windows} {rows}")] * 3,
        Query(f"SELECT a.id, {windows} {rows} ORDER BY a.ts DESC, a.id {_limit(rng)}", is_ordered=True),
        Query(f"SELECT a.id, w0 FROM (SELECT *, {windows} {rows}) a WHERE {source.filter()}"),
        Query(f"SELECT {source.projection()} FROM ({ranked}) a WHERE n <= {rng.randint(1, 3)}"),
        Query(f"SELECT bucket, total - lag(total) OVER (ORDER BY bucket) FROM ({buckets}) a"),
    ]
    return rng.choice(choices)


def _subquery(rng: random.Random) -> Query:
    outer = Source(rng)
    inner = Source(rng, "b")
    outer_rows = f"FROM {outer} WHERE {outer.filter()}"
    inner_rows = f"FROM {inner} WHERE {inner.filter()}"
    column = rng.choice(["sensor", "amount", "note", "celsius", "ts"])
    negation = rng.choice(["", "NOT "])
    operator = rng.choice(["UNION", "UNION ALL", "INTERSECT", "EXCEPT"])
    newest = f"(SELECT * {outer_rows} ORDER BY a.ts DESC, a.id {_limit(rng)}) a"
    totals = f"SELECT b.sensor, {inner.aggregate()} AS total {inner_rows} GROUP BY 1"

    choices = [
        f"SELECT a.id {outer_rows} AND a.{column} {negation}IN (SELECT b.{column} {inner_rows})",
        f"SELECT a.id {outer_rows} AND {negation}EXISTS (SELECT 1 {inner_rows} AND b.{column} = a.{column})",
        f"SELECT a.id {outer_rows} AND a.{column} < (SELECT max(b.{column}) {inner_rows})",
        f"SELECT a.id, (SELECT {inner.basic_aggregate()} {inner_rows} AND b.sensor = a.sensor) AS c {outer_rows}",
        f"SELECT a.{column} {outer_rows} {operator} SELECT b.{column} {inner_rows}",
        f"SELECT {outer.aggregate()} FROM {newest} WHERE {outer.filter()}",
        f"WITH totals AS ({totals}) SELECT s.id, total FROM sensors s LEFT JOIN totals USING (sensor)",
        f"SELECT DISTINCT ON (a.sensor) a.sensor, a.id {outer_rows} ORDER BY a.sensor, a.ts DESC, a.id",
        f"SELECT a.sensor, a.ok, grouping(a.ok), count(*), sum(a.amount) {outer_rows} GROUP BY ROLLUP (a.sensor, a.ok)",
    ]
    return Query(rng.choice(choices))


GENERATORS: dict[str, Callable[[random.Random], Query]] = {
    "scans": _scan,
    "newest": _newest,
    "groups": _group,
    "buckets": _bucket,
    "joins": _join,
    "windows": _window,
    "subqueries": _subquery,
}


def generate(kind: str, count: int, seed: int) -> list[Query]:
    """Returns distinct queries of one kind. A smaller count returns a prefix of the same list."""
    rng = random.Random(f"{kind} {seed}")
    queries: dict[Query, None] = {}
    while len(queries) < count:
        queries[GENERATORS[kind](rng)] = None
    return list(queries)
