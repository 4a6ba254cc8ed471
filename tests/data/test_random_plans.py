"""Random plans over random tables agree with DuckDB, whatever the limits, the blocks and the optimizer.

To try other seeds: `ZMESH_SEEDS=100:2000 pytest tests/data/test_random_plans.py -m ''`.
"""

import itertools
import operator
import os
import random
import re
from dataclasses import dataclass, replace

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")
pytest.importorskip("pandas", reason="in the extra `libraries`")
duckdb = pytest.importorskip("duckdb", reason="in the extra `libraries`")

import pyarrow.parquet as pq  # noqa: E402

import zmesh  # noqa: E402
from tests.data.random_tables import BY_NAME, DOMAINS, ODD_NAMES, normalized, random_positions, random_slices, take  # noqa: E402
from zmesh import data  # noqa: E402
from zmesh.data import aggregate  # noqa: E402
from zmesh.data._engine.formats.parquet import _is_for_polars  # noqa: E402
from zmesh.data._engine.tables.blocks import canonical_schema  # noqa: E402
from zmesh.data.expressions import col, when  # noqa: E402

QUICK_SEEDS = 15
SEEDS = [
    pytest.param(seed, marks=[pytest.mark.slow] * (seed >= QUICK_SEEDS))
    for seed in range(*map(int, os.environ.get("ZMESH_SEEDS", "0:60").split(":")))
]
MODES = list(itertools.product((False, True), repeat=2))  # (tiny limits, optimizer)
ROWS_MAX = 300
TINY_LIMITS = {
    "_engine.computation.arithmetic.SLICE_ROWS": 4,
    "_engine.tables.blocks.CHUNKS_MAX": 1,
    "_engine.execution.chain.FIRST_ROWS": 2,
    "_engine.execution.chain.SLICE_ROWS_MAX": 7,
    "_engine.operators.exchange.MERGED_ROWS_MIN": 1,
    "_engine.computation.grouping.CODED_ROWS_MIN": 1,
    "_engine.computation.grouping.SAMPLE_ROWS": 2,
    "_engine.computation.grouping.SAMPLED_ROWS_MIN": 1,
    "_engine.computation.key_runs.RUN_ROWS_MIN": 3,
    "_engine.computation.sorting.SCAN_ROWS_PER_TOP_ROW": 1,
    "_engine.formats.parquet.GROUP_COST_BYTES": 1,
    "_engine.formats.parquet.BUNDLED_FILES_MIN": 1,
    "_engine.operators.exchange.PART_BYTES_MIN": 16,
    "_engine.operators.exchange.SAMPLES": 3,
    "_engine.execution.executor.LARGE_PIECE_BYTES": 400,
    "_engine.execution.executor.PIECE_BYTES": 200,
    "_engine.execution.executor.REDUCED_PIECE_BYTES": 300,
    "_engine.formats.files.PIECE_BYTES_MIN": 1,
    "_engine.formats.files.PIECES_MAX": 3,
    "_engine.formats.parquet.POLARS_ROWS_MIN": 1,
    "_engine.optimizer.streamed_joins.STREAMED_ROWS_MIN": 8,
    "_engine.optimizer.pushdown.TOP_ROWS_MAX": 3,
    "_engine.execution.chain.SMALL_TABLE_BYTES": 100,
    "_engine.formats.parquet.PIECE_BYTES_MIN": 1,
    "_engine.computation.aggregation.ORIGIN_ABOVE": 1,
    "_engine.computation.joins.PREFILTER_RATIO": 2,
    "_engine.computation.joins.STREAMED_ROWS": 9,
    "_engine.operators.steps.BUFFERED_ROWS_MAX": 5,
    "_engine.operators.steps.QUERY_ROWS_MIN": 1,
    "_engine.computation.queries.STEPS_MAX": 5,
    "_engine.operators.steps.FIRST_ROWS": 2,
    "sources.BLOCKS_MAX": 2,
    "sources.PIECE_BYTES_MAX": 1000,
    "sources.PIECE_BYTES_MIN": 100,
}
COMPARISONS = {"<": operator.lt, "<=": operator.le, "=": operator.eq, "<>": operator.ne, ">": operator.gt}
IDENTITIES = {
    "map": lambda ds: ds.map(lambda row: row),
    "flat_map": lambda ds: ds.flat_map(lambda row: [{**row}]),
    "numpy": lambda ds: ds.map_batches(lambda batch: {**batch}),
    "writable": lambda ds: ds.map_batches(lambda batch: batch, batch_size=7, zero_copy_batch=False),
    "pandas": lambda ds: ds.map_batches(lambda frame: frame, batch_format="pandas"),
    "pyarrow": lambda ds: ds.map_batches(lambda table: table, batch_format="pyarrow", batch_size=5),
}
COMPUTED = replace(BY_NAME["float"], name="computed", is_key=False)  # rounding may differ, so it is only passed on


@dataclass(frozen=True)
class Query:
    """One plan in both engines.

    Attributes:
        build: Takes the random generator that chooses the block boundaries, and returns the dataset.
        table: The table in DuckDB that holds the expected rows.
        columns: {name: domain}.
        sorted_by: The columns whose order is the same in both engines.
        is_stable: The order of all rows is defined.
    """

    build: object
    table: str
    columns: dict
    sorted_by: tuple = ()
    is_stable: bool = True


def sql(*names):
    """Return quoted column names for DuckDB. They get a prefix, because DuckDB rejects empty names."""
    return ", ".join('"_' + name.replace('"', '""') + '"' for name in names)


class Generator:
    """Generates a plan, and prints its steps for the report of a failure."""

    file_share = 0.5

    def __init__(self, seed, folder, database, sizes=(0, 1, *[6] * 3, *[20, 30] * 4), domains=DOMAINS):
        self.sizes, self.domains = sizes, domains
        self.rng, self.folder, self.database = random.Random(seed), folder, database
        self.is_uneven = False
        self.numbers = itertools.count()
        self.odd_names = self.rng.sample(ODD_NAMES, self.rng.choice((0, 0, 5)))

    def name(self):
        return self.odd_names.pop() if self.odd_names and self.rng.random() < 0.6 else f"c{next(self.numbers)}"

    def new_columns(self, count):
        weights = [len(domain.variants) for domain in self.domains]  # each type is equally likely
        return {self.name(): domain for domain in self.rng.choices(self.domains, weights, k=count)}

    def subset(self, names, max_count):
        return self.rng.sample(list(names), min(len(names), self.rng.randint(1, max_count)))

    def keys(self, query, max_count=2):
        return self.subset([name for name, domain in query.columns.items() if domain.is_key], max_count)

    def store(self, statement, parameters=()):
        table = f"t{next(self.numbers)}"
        print(table, "=", statement, *parameters)
        self.database.execute(f"create or replace table {table} as {statement}", parameters).fetchall()
        return table

    def count(self, query):
        return self.database.execute(f"select count(*) from {query.table}").fetchall()[0][0]

    def shows_columns(self, query):
        """Return whether a function is sure to see every column. It is not called for blocks without rows."""
        counted = "columns(*)" if self.is_uneven else "*"
        return all(self.database.execute(f"select count({counted}) from {query.table}").fetchall()[0])

    def derive(self, query, step, statement, parameters=(), **changes):
        table = self.store(statement, parameters)
        return replace(query, build=lambda rng: step(query.build(rng)), table=table, **changes)

    def plan(self):
        number = self.rng.choice([domain for domain in DOMAINS if domain.is_number])
        query = self.source(self.new_columns(self.rng.randint(1, 4)) | {self.name(): number})
        steps = [self.filter, self.join, self.group, self.sort, self.identity] * 2
        steps += [self.distinct, self.compute, self.project, self.rename, self.union, self.top, self.redistribute]
        steps += [self.self_join]
        for step in self.rng.choices(steps, k=self.rng.randint(1, 5)):
            following = step(query) if self.keys(query) else query
            query = following if self.count(following) <= ROWS_MAX else query
        return query

    def source(self, columns):
        """Return rows in memory or in files. They have one or two sections, each with its own types."""
        rng = self.rng
        sections, expected = [], []
        for rows in rng.choices(self.sizes, k=rng.randint(1, 2)):
            positions = {name: random_positions(rng, domain, rows) for name, domain in columns.items()}
            section = {name: take(rng.choice(columns[name].variants), indexes) for name, indexes in positions.items()}
            if sections and len(sections[0]) and len(columns) > 1 and rng.random() < 0.3:
                missing = rng.choice(list(columns))
                positions[missing] = pa.nulls(rows, pa.int64())
                del section[missing]
                self.is_uneven = True
            sections.append(pa.table(section))
            expected.append(
                pa.table({f"_{name}": columns[name].for_duckdb(indexes) for name, indexes in positions.items()})
            )
        if rng.random() < 0.5:
            sections, expected = sections[::-1], expected[::-1]
        in_files = all(domain.in_parquet for domain in columns.values()) and rng.random() < self.file_share
        print("files" if in_files else "memory", [(len(table), *map(str, table.schema.types)) for table in sections])

        def build(layout):
            tables = [part for section in sections for part in random_slices(layout, section, layout.randint(0, 2))]
            if not in_files:
                return data.from_arrow(tables)
            folder = self.folder / str(next(self.numbers))
            folder.mkdir()
            for number, table in enumerate(tables):
                pq.write_table(table, folder / f"{number}.parquet", row_group_size=layout.choice((4, 100)))
            return data.read_parquet(folder)

        self.database.register("source", pa.concat_tables(expected))
        return Query(build, self.store(f"select {sql(*columns)} from source"), columns)

    def condition(self, query, depth=2):
        """Return an expression, its SQL, and the SQL parameters."""
        rng = self.rng
        if depth and rng.random() < 0.45:
            (left, left_sql, left_parameters), (right, right_sql, right_parameters) = (
                self.condition(query, depth - 1) for _ in range(2)
            )
            combined, template = rng.choice(
                [(left & right, "({} and {})"), (left | right, "({} or {})"), (~left & right, "(not {} and {})")]
            )
            return combined, template.format(left_sql, right_sql), left_parameters + right_parameters
        name, domain = rng.choice(list(query.columns.items()))
        if not domain.is_key or (domain.is_coded and domain.name not in ("ordered", "duration")) or rng.random() < 0.2:
            if rng.random() < 0.3:
                return col(name).is_null(), f"({sql(name)} is null)", []
            return col(name).is_not_null(), f"({sql(name)} is not null)", []
        positions = rng.choices(range(len(domain.values)), k=2)
        values = [domain.values[position] for position in positions]
        parameters = positions if domain.is_coded else values
        if rng.random() < 0.25:
            return col(name).is_in(values), f"coalesce({sql(name)} in (?, ?), false)", parameters
        sign = rng.choice(list(COMPARISONS))
        return COMPARISONS[sign](col(name), values[0]), f"({sql(name)} {sign} ?)", parameters[:1]

    def filter(self, query):
        condition, text, parameters = self.condition(query)
        return self.derive(query, lambda ds: ds.filter(expr=condition), f"from {query.table} where {text}", parameters)

    def compute(self, query):
        """Add a column, or replace one."""
        (value, text, parameters), domain = self.condition(query), BY_NAME["boolean"]
        numbers = [name for name in query.columns if query.columns[name].is_number]
        if numbers and self.rng.random() < 0.7:
            column = self.rng.choice(numbers)
            value, text, parameters = (
                3 - col(column).fill_null(1) * 2,
                f"3 - coalesce({sql(column)}, 1) * 2::bigint",
                [],
            )
            domain = BY_NAME["integer"] if query.columns[column].name == "unsigned" else query.columns[column]
            if self.rng.random() < 0.5:
                condition, test, parameters = self.condition(query)
                value, text = when(condition).then(value).otherwise(0), f"if({test}, {text}, 0)"
        name = self.rng.choice([self.name(), self.rng.choice(list(query.columns))])
        columns = query.columns | {name: domain}
        items = ", ".join(f"{text} as {sql(column)}" if column == name else sql(column) for column in columns)
        statement = f"select {items} from {query.table}"
        return self.derive(
            query, lambda ds: ds.with_column(name, value), statement, parameters, columns=columns, sorted_by=()
        )

    def project(self, query):
        kept = {name: query.columns[name] for name in self.subset(query.columns, 4)}
        dropped = [name for name in query.columns if name not in kept]
        step = self.rng.choice([lambda ds: ds.select_columns(list(kept)), lambda ds: ds.drop_columns(dropped)])
        sorted_by = tuple(name for name in query.sorted_by if name in kept)
        return self.derive(query, step, f"select {sql(*kept)} from {query.table}", columns=kept, sorted_by=sorted_by)

    def rename(self, query):
        old = self.subset(query.columns, 2)
        new = dict(zip(old, old[::-1] if len(old) == 2 else [self.name()], strict=True))
        items = ", ".join(f"{sql(name)} as {sql(new.get(name, name))}" for name in query.columns)
        columns = {new.get(name, name): domain for name, domain in query.columns.items()}
        statement = f"select {items} from {query.table}"
        return self.derive(query, lambda ds: ds.rename_columns(new), statement, columns=columns, sorted_by=())

    def identity(self, query):
        name = self.rng.choice(list(IDENTITIES))
        if not self.shows_columns(query):
            return query
        return self.derive(query, IDENTITIES[name], f"from {query.table} -- {name}")

    def redistribute(self, query):
        keys = self.keys(query)
        steps = {
            "repartition": lambda ds: ds.repartition(3),
            "materialize": lambda ds: ds.materialize(),
            "keys": lambda ds: ds.repartition(3, keys=keys),
            "shuffle": lambda ds: ds.random_shuffle(seed=1),
            "groups": lambda ds: ds.groupby(keys).map_groups(lambda group: group),
        }
        name = self.rng.choice(list(steps)[: None if self.shows_columns(query) else -1])
        changes = {} if name in ("repartition", "materialize") else {"sorted_by": (), "is_stable": False}
        return self.derive(query, steps[name], f"from {query.table} -- {name} {keys}", **changes)

    def sort(self, query, keys=None):
        keys = keys or self.keys(query)
        descending = [self.rng.random() < 0.5 for _ in keys]
        order = ", ".join(
            f"{sql(key)} {'desc' * is_desc} nulls last" for key, is_desc in zip(keys, descending, strict=True)
        )
        statement = f"from {query.table} order by {order}, rowid"
        return self.derive(query, lambda ds: ds.sort(keys, descending), statement, sorted_by=tuple(keys))

    def top(self, query):
        keys, count = self.keys(query), self.rng.choice((0, 1, 3, 3, 10, 10))
        query = self.sort(query, keys)
        kept = {name: query.columns[name] for name in (query.columns if query.is_stable else keys)}
        statement = f"select {sql(*kept)} from {query.table} limit {count}"
        return self.derive(query, lambda ds: ds.limit(count).select_columns(list(kept)), statement, columns=kept)

    def distinct(self, query):
        kept = {name: query.columns[name] for name in self.keys(query, 3)}
        statement, changes = f"select distinct {sql(*kept)} from {query.table}", {"sorted_by": (), "is_stable": False}
        return self.derive(
            query, lambda ds: ds.select_columns(list(kept)).distinct(), statement, columns=kept, **changes
        )

    def union(self, query):
        other = self.source({name: query.columns[name] for name in self.keys(query, 9)})
        self.is_uneven |= len(other.columns) < len(query.columns)
        table = self.store(f"from {query.table} union all by name from {other.table}")
        return replace(query, build=lambda rng: query.build(rng).union(other.build(rng)), table=table, sorted_by=())

    def group(self, query):
        keys = self.keys(query) if self.rng.random() < 0.85 or not self.count(query) else []
        columns, items, aggregates = {key: query.columns[key] for key in keys}, [*map(sql, keys)], []
        for name in self.subset(query.columns, 3):
            domain, integer = query.columns[name], BY_NAME["integer"]
            choices = [(aggregate.Count, "count({})", integer)]
            if domain.is_key:
                choices += [(aggregate.CountDistinct, "count(distinct {})", integer)]
            if domain.is_key and domain.name not in ("list", "struct"):
                choices += [(aggregate.Min, "min({})", domain), (aggregate.Max, "max({})", domain)]
            if domain.is_number:
                choices += [(aggregate.Sum, "sum({})", domain), (aggregate.Mean, "avg({})", COMPUTED)]
                choices += [(aggregate.Quantile, "median({}::double)", COMPUTED)]
            (kind, form, result), alias = self.rng.choice(choices), self.name()
            aggregates.append(kind(name, ignore_nulls=True, alias_name=f"{alias}!"))
            items.append(f"{form.format(sql(name))} as {sql(f'{alias}!')}")
            columns[f"{alias}!"] = result
        statement = f"select {', '.join(items)} from {query.table} group by all"
        changes = {"columns": columns, "sorted_by": (), "is_stable": False}
        return self.derive(query, lambda ds: ds.groupby(keys or None).aggregate(*aggregates), statement, **changes)

    def prepare_side(self, query, keys):
        return self.rng.choice([self.filter, self.identity, replace, replace])(query)

    def join(self, left):
        rng, on = self.rng, self.keys(left)
        right_on = on if rng.random() < 0.5 else [self.name() for _ in on]
        shared = [name for name in left.columns if name not in on and rng.random() < 0.2]
        keys = {right_key: left.columns[left_key] for left_key, right_key in zip(on, right_on, strict=True)}
        right = self.source(
            keys | self.new_columns(rng.randint(0, 2)) | {name: rng.choice(self.domains) for name in shared}
        )
        right = self.prepare_side(right, right_on)
        if rng.random() < 0.3:
            left, right, on, right_on = right, left, right_on, on
        side, kind = rng.choice(("left", "right")), rng.choice(("inner", "inner", "outer", "full", "semi", "anti"))
        how = {"inner": "inner", "full": "full_outer"}.get(kind, f"{side}_{kind}")
        pairs, suffix = dict(zip(on, right_on, strict=True)), f"_{next(self.numbers)}"
        matches = " and ".join(f"l.{sql(left_key)} = r.{sql(right_key)}" for left_key, right_key in pairs.items())
        tables = [f"{left.table} l", f"{right.table} r"]
        if kind in ("semi", "anti"):
            columns = (left if side == "left" else right).columns
            statement = f"from {f' {kind} join '.join(tables if side == 'left' else tables[::-1])} on {matches}"
        else:
            columns, items = {}, []
            for name, domain in left.columns.items():
                result = pairs.get(name, name) if how == "right_outer" else name
                value = f"coalesce(l.{sql(name)}, r.{sql(pairs[name])})" if name in on else f"l.{sql(name)}"
                columns[result] = domain
                items.append(f"{value} as {sql(result)}")
            for name in (name for name in right.columns if name not in right_on):
                result = name + suffix * (name in shared)
                columns[result] = right.columns[name]
                items.append(f"r.{sql(name)} as {sql(result)}")
            sql_join_type = how.replace("_", " ")
            statement = f"select {', '.join(items)} from {tables[0]} {sql_join_type} join {tables[1]} on {matches}"

        def build(layout):
            return left.build(layout).join(right.build(layout), how, on=on, right_on=right_on, right_suffix=suffix)

        joined = Query(build, self.store(statement), columns, is_stable=False)
        return self.filter(joined) if rng.random() < 0.3 else joined

    def self_join(self, query):
        """Join rows with the sizes of their groups, so that both sides have the same input."""
        query, keys, name = self.filter(query), self.keys(query), f"{self.name()}!"
        present = " and ".join(f"{sql(key)} is not null" for key in keys)
        statement = (
            f"select *, count(*) over (partition by {sql(*keys)}) {sql(name)} from {query.table} where {present}"
        )

        def step(ds):
            return ds.join(ds.groupby(keys).aggregate(aggregate.Count(alias_name=name)), "inner", on=keys)

        columns = query.columns | {name: BY_NAME["integer"]}
        return self.derive(query, step, statement, columns=columns, sorted_by=(), is_stable=False)

    def expected_rows(self, query):
        table = pa.table(self.database.sql(f"from {query.table}"))
        columns = {}
        for name, domain in query.columns.items():
            values = table[f"_{name}"].combine_chunks()
            columns[name] = take(domain.variants[0], values) if domain.is_coded else values
        return pa.table(columns).to_pylist()


class PlainGenerator(Generator):
    """Generates built-in steps over Parquet files with the types that polars reads."""

    file_share = 1

    def __init__(self, seed, folder, database):
        super().__init__(seed, folder, database, sizes=(1, 6, 20, 30, 30))
        plain = [(domain, [v for v in domain.variants if _is_for_polars(pa.field("a", v.type))]) for domain in DOMAINS]
        self.domains = [
            replace(domain, variants=[self.rng.choice(variants)])
            for domain, variants in plain
            if variants and not domain.is_coded
        ]

    def plan(self):
        query = self.source(self.new_columns(4))
        steps = [self.filter, self.join, self.compute] * 2 + [self.project, self.rename, self.self_join]
        for step in [*self.rng.choices(steps, k=self.rng.randint(1, 4)), self.rng.choice([self.group, replace])]:
            following = step(query) if self.keys(query) else query
            query = following if self.count(following) <= ROWS_MAX else query
        return query

    def prepare_side(self, query, keys):
        """Usually keep one row for each key."""
        others = [name for name in query.columns if name not in keys]
        if self.rng.random() < 0.3 or not others or "" in others:
            return query
        items = ", ".join(f"max({sql(name)}) as {sql(name)}" for name in others)
        aggregates = [aggregate.Max(name, alias_name=name) for name in others]
        statement = f"select {sql(*keys)}, {items} from {query.table} group by all"
        return self.derive(query, lambda ds: ds.groupby(keys).aggregate(*aggregates), statement)


@pytest.fixture(scope="module")
def database():
    with duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False}) as connection:
        yield connection


def cells(rows, names):
    return [tuple(normalized(row.get(name)) for name in names) for row in rows]


def shrink_limits(patch, rng, part_bytes=(8000,)):
    for name, value in TINY_LIMITS.items():
        patch.setattr(f"zmesh.data.{name}", value)
    patch.setattr("zmesh.data._engine.execution.settings.PART_BYTES", rng.choice(part_bytes))
    patch.setattr(data.DataContext.get_current(), "target_max_block_size", rng.choice((500, 2000)))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_plan_agrees_with_duckdb(seed, tmp_path, database):
    generator = Generator(seed, tmp_path, database)
    check(generator, generator.plan())


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_plan_of_lazy_queries_agrees_with_duckdb(seed, tmp_path, database, monkeypatch):
    """The general generator rarely produces files that polars scans, or joins with unique keys."""
    for name in (
        "formats.parquet.POLARS_ROWS_MIN",
        "optimizer.streamed_joins.STREAMED_ROWS_MIN",
        "operators.steps.QUERY_ROWS_MIN",
    ):
        monkeypatch.setattr(f"zmesh.data._engine.{name}", 1)
    generator = PlainGenerator(seed, tmp_path, database)
    check(generator, generator.plan(), modes=[(False, True), (True, True)][: 1 + seed % 2], part_bytes=[8000])


@pytest.mark.slow
@pytest.mark.parametrize("step", ["sort", "group", "join"])
@pytest.mark.parametrize(
    ("key", "seed"),
    [(domain.name, seed) for domain in DOMAINS if domain.is_key for seed in range(len(domain.variants))],
)
def test_every_type_works_as_a_partition_key(key, seed, step, tmp_path, database):
    generator = Generator(
        f"{key} {seed} {step}", tmp_path, database, sizes=[16], domains=[replace(BY_NAME["large"], is_key=False)]
    )
    source = generator.source({"key": BY_NAME[key], **generator.new_columns(2)})
    check(generator, getattr(generator, step)(source), modes=[(True, True)], part_bytes=[100])


def check(generator, query, modes=MODES, part_bytes=(100, 250, 600)):
    expected = generator.expected_rows(query)
    for is_tiny, is_optimized in modes:
        print(f"{is_tiny=}, {is_optimized=}")
        with pytest.MonkeyPatch.context() as patch:
            if is_tiny:
                shrink_limits(patch, generator.rng, part_bytes)
            if not is_optimized:
                patch.setattr("zmesh.data._engine.execution.executor.optimize", lambda node: node)
                patch.setattr("zmesh.data._engine.execution.executor.optimize_shared", lambda *_: None)
            dataset = query.build(generator.rng)
            tables = zmesh.get(dataset.to_arrow_refs())
            if is_optimized and not is_tiny:
                assert dataset.count() == len(expected)
                patch.delenv("ZMESH_DATA_ON_MESH")
                compare([*dataset.iter_batches(batch_size=None, batch_format="pyarrow")], query, expected)
        compare(tables, query, expected)


def compare(tables, query, expected):
    rows = [row for table in tables for row in table.to_pylist()]
    assert {name for table in tables for name in table.column_names} <= set(query.columns)
    assert sorted(cells(rows, query.columns)) == sorted(cells(expected, query.columns))
    ordered = query.columns if query.is_stable else query.sorted_by
    assert cells(rows, ordered) == cells(expected, ordered)


SHUFFLES = {
    "sort": lambda ds: ds.sort("id"),
    "join": lambda ds: ds.join(data.range(40), "left_outer").sort("id"),
}


@pytest.mark.parametrize("is_tiny", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("step", [*IDENTITIES, *SHUFFLES])
def test_untouched_columns_keep_their_values_and_types(step, is_tiny, monkeypatch):
    rng = random.Random(step)
    columns = {"id": pa.array(range(40))}
    for domain in DOMAINS:
        for number, values in enumerate(domain.variants):
            columns[f"{domain.name} {number}"] = take(values, random_positions(rng, domain, 40))
    if step in SHUFFLES:
        del columns["string 3"]  # categories without an order become their values
    table = pa.table(columns)
    if is_tiny:
        shrink_limits(monkeypatch, rng)
    source = data.from_arrow(random_slices(rng, table, 2))
    result = (IDENTITIES | SHUFFLES)[step](source).take_batch(40, batch_format="pyarrow")
    assert result.column_names == table.column_names
    fields = zip(canonical_schema(table.schema), canonical_schema(result.schema), strict=True)
    changed = {"view 0": pa.list_(pa.int8()), "runs 0": pa.int64()}
    for before, after in fields:
        expected = before.with_type(changed.get(before.name, before.type))
        if step in ("map", "flat_map") and not str(before.type).startswith(("map", "extension")):
            # These steps widen narrow integers, apart from the indices of categories.
            assert str(after.type) == re.sub(r"(?<!indices=)\bu?int(8|16|32)\b", "int64", str(expected.type))
            expected = expected.with_type(after.type)
        assert after == expected
    assert [
        name
        for name in columns
        if cells(result.select([name]).to_pylist(), [name]) != cells(table.select([name]).to_pylist(), [name])
    ] == []
