"""Whole programs for `perf.benchmarks.whole_programs`: each with zmesh, and as it was before one line was changed."""

from typing import NamedTuple


class Program(NamedTuple):
    """The text of a program with zmesh and without. Both print the same.

    Attributes:
        module: The text of `helpers.py` beside it.
    """

    ours: str
    original: str
    module: str = ""


# The original pools fork, which is their fastest way to start.
_FORK = "import multiprocessing; multiprocessing.set_start_method('fork')\n"
POOL = "from zmesh.util.multiprocessing import Pool\n", _FORK + "from multiprocessing import Pool\n"
EXECUTOR = (
    "from zmesh import Executor as Pool\n",
    _FORK + "from concurrent.futures import ProcessPoolExecutor as Pool\n",
)
_JOBLIB = "from joblib import Parallel, delayed, parallel_config\n"
JOBLIB = _JOBLIB + "from zmesh.util.joblib import register; register(); parallel_config('zmesh')\n", _JOBLIB


def _with(lines: tuple[str, str], text: str, module: str = "") -> Program:
    return Program(lines[0] + text, lines[1] + text, module)


def _pool(lines: tuple[str, str], top: str, result: str, printed: str, pools: int = 1, module: str = "") -> Program:
    text = f"{top}\ndef job(x): return {result}\nfor _ in range({pools}):\n    with Pool(2) as pool: print({printed})\n"
    return _with(lines, text, module)


_MAP = "max(pool.map(job, range(200)))"
_GRID = "import numpy as np; grid = np.ones((5000, 5000))", "grid[x % 2].sum()"
_INDEX = "index = {n: str(n) for n in range(1_000_000)}", "index[x]"
_SCIPY = "from scipy import stats", "round(stats.norm.cdf(x), 3)"
_FRAME = "import pandas as pd", "int(pd.Series(range(x)).sum())"
_TABLE = (
    "import pandas as pd; table = pd.DataFrame({'shop': ['Ulm', 'Rome'] * 500_000, 'price': range(1_000_000)})",
    "int(table.price.values[x::200].sum())",
)
_ARRAYS = "import numpy as np; arrays = [np.full(2_000_000, float(n)) for n in range(8)] * 6"
_POINT = "import dataclasses\n@dataclasses.dataclass\nclass Point: x: int; y: int"
_LISTS = "; ".join(f"t{n} = list(range({n}, 200_000))" for n in range(8)), " + ".join(f"t{n}[x % 2]" for n in range(8))
_ASYNC = "max(result.get() for result in [pool.apply_async(job, [n]) for n in range({})])"

POOLS = {
    "One call": _pool(EXECUTOR, "", "x", "pool.submit(job, 1).result()"),
    "20,000 `submit` calls": _pool(
        EXECUTOR, "", "x", "sum(future.result() for future in [pool.submit(job, n) for n in range(20_000)])"
    ),
    "`Executor.map`, 20,000 items": _pool(EXECUTOR, "", "x % 7", "sum(pool.map(job, range(20_000)))"),
    "`Pool.map`, a range of 2,000,000": _pool(POOL, "", "x % 7", "sum(pool.map(job, range(2_000_000)))"),
    "The same from a list": _pool(POOL, "", "x % 7", "sum(pool.map(job, list(range(2_000_000))))"),
    "`starmap`, 500,000 items": _pool(POOL, "", "x", "sum(pool.starmap(max, zip(range(500_000), range(500_000))))"),
    "`imap`, 20,000 items": _pool(POOL, "", "x % 7", "sum(pool.imap(job, range(20_000)))"),
    "`imap_unordered` in chunks": _pool(POOL, "", "x % 7", "sum(pool.imap_unordered(job, range(1_000_000), 500))"),
    "5,000 `apply` calls": _pool(POOL, "", "x % 7", "sum(pool.apply(job, [n]) for n in range(5000))"),
    "20,000 `apply_async` calls": _pool(POOL, "", "x % 7", _ASYNC.format(20_000)),
    "3,000 small maps": _pool(
        POOL, "", "x[0] - x[1]", "max(max(pool.map(job, [(step, n) for n in range(10)])) for step in range(3000))"
    ),
    "300,000 dataclasses": _pool(
        POOL, _POINT, "Point(x.y, x.x)", "len(pool.map(job, [Point(n, 1) for n in range(300_000)]))"
    ),
    "Arguments of 16 MB": _pool(EXECUTOR, _ARRAYS, "x[-1]", "sum(pool.map(job, arrays))"),
    "Results of 16 MB": _pool(
        POOL, "import numpy as np", "np.full(2_000_000, x)", "sum(a[0] for a in pool.imap(job, range(48)))"
    ),
    "A global array of 200 MB": _pool(POOL, *_GRID, _MAP),
    "The same in 100 maps": _pool(POOL, *_GRID, "[max(pool.map(job, range(4))) for _ in range(100)]"),
    "A global dict": _pool(EXECUTOR, *_INDEX, _MAP),
    "The same in 1,000 `apply` calls": _pool(POOL, *_INDEX, "max(pool.apply(job, [n]) for n in range(1000))"),
    "A global DataFrame in 50 maps": _pool(POOL, *_TABLE, f"max({_MAP} for _ in range(50))"),
    "300,000 global instances in 20 maps": _pool(
        POOL,
        f"{_POINT}\npoints = [Point(n, 1) for n in range(300_000)]",
        "points[x].x",
        f"max({_MAP} for _ in range(20))",
    ),
    "A dict in a module": _pool(POOL, "import helpers", "helpers.index[x]", _MAP, module=_INDEX[0]),
    "Eight global lists, 1,000 calls": _pool(POOL, *_LISTS, _ASYNC.format(1000)),
    "SciPy": _pool(POOL, *_SCIPY, _MAP),
    "30 pools": _pool(EXECUTOR, "", "x", _MAP, 30),
    "20 pools with pandas": _pool(POOL, *_FRAME, _MAP, 20),
    "8 pools with an array of 200 MB": _pool(EXECUTOR, *_GRID, _MAP, 8),
    "150 fresh workers": _with(
        POOL, "with Pool(2, maxtasksperchild=2) as pool: print(max(pool.imap(abs, range(300))))"
    ),
    "joblib, one call": _with(JOBLIB, "print(Parallel(2)(delayed(abs)(n) for n in range(2)))"),
    "joblib, 100,000 items": _with(JOBLIB, "print(sum(Parallel(2)(delayed(abs)(n) for n in range(100_000))))"),
    "joblib, 200 small maps": _with(
        JOBLIB, "print(sum(sum(Parallel(2)(delayed(abs)(n) for n in range(10))) for _ in range(200)))"
    ),
    "joblib, arguments of 16 MB": _with(
        JOBLIB, f"{_ARRAYS}\nprint(sum(Parallel(2)(delayed(np.max)(a) for a in arrays)))"
    ),
}

# Small pipelines of Data, beside polars or a loop over its rows. This program writes their inputs.
MAKE_INPUTS = """
import polars as pl

def orders(rows):
    return pl.DataFrame({"shop": list("abcd") * (rows // 4), "price": range(rows)})

orders(2_000).write_csv("orders.csv")
orders(20_000).write_parquet("orders.parquet")
orders(2_000_000).write_csv("many_orders.csv")
pl.DataFrame({"shop": list("abcd"), "town": ["Ulm", "Rome", "Oslo", "Bern"]}).write_parquet("shops.parquet")
"""


def _pipeline(ours: str, original: str, times: int = 1) -> Program:
    loop = f"for n in range(1, {times + 1}): print({{}})\n".format
    imports = "import zmesh.data as zd\nfrom zmesh.data.expressions import col\n"
    return Program(imports + loop(ours), "import polars as pl\n" + loop(original))


_ROWS = "for row in pl.read_csv('many_orders.csv').iter_rows(named=True)"
DATA = {
    "200 queries of a CSV file": _pipeline(
        "zd.read_csv('orders.csv').filter(expr=col('price') >= n).max('price')",
        "pl.scan_csv('orders.csv').filter(pl.col('price') >= n).select(pl.max('price')).collect().item()",
        200,
    ),
    "100 groupings of a Parquet file": _pipeline(
        "[row['sum(price)'] for row in zd.read_parquet('orders.parquet').filter(expr=col('price') >= n)"
        ".groupby('shop').sum('price').take_all()]",
        "pl.scan_parquet('orders.parquet').filter(pl.col('price') >= n)"
        ".group_by('shop').agg(pl.sum('price')).sort('shop').collect()['price'].to_list()",
        100,
    ),
    "50 joins and sorts": _pipeline(
        "zd.read_parquet('orders.parquet').join(zd.read_parquet('shops.parquet'), 'inner', on='shop')"
        ".sort('price', descending=True).take(n)[-1]['town']",
        "pl.scan_parquet('orders.parquet').join(pl.scan_parquet('shops.parquet'), on='shop')"
        ".sort('price', descending=True).head(n).collect()['town'][-1]",
        50,
    ),
    "200 sums of items": _pipeline(
        "zd.from_items([{'x': x} for x in range(n)]).with_column('y', col('x') * 2).sum('y')",
        "pl.DataFrame([{'x': x} for x in range(n)]).with_columns(y=pl.col('x') * 2)['y'].sum()",
        200,
    ),
    "100 runs of a batch function": _pipeline(
        "zd.read_parquet('orders.parquet').map_batches(lambda batch: {'tax': batch['price'] * n}).sum('tax')",
        "pl.DataFrame({'tax': pl.read_parquet('orders.parquet')['price'].to_numpy() * n})['tax'].sum()",
        100,
    ),
    "`filter` by a function, 2,000,000 rows": _pipeline(
        "zd.read_csv('many_orders.csv').filter(lambda row: row['price'] % 3 == 0).count()",
        f"sum(row['price'] % 3 == 0 {_ROWS})",
    ),
    "`map` by a function, 2,000,000 rows": _pipeline(
        "zd.read_csv('many_orders.csv').map(lambda row: {'shop': row['shop'], 'tax': row['price'] // 5}).sum('tax')",
        f"pl.DataFrame([{{'shop': row['shop'], 'tax': row['price'] // 5}} {_ROWS}])['tax'].sum()",
    ),
}
