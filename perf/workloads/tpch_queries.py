"""The 22 queries of TPC-H with its validation parameters, written for `zmesh.data`. `tpch.py` runs them.

Each takes a namespace with the tables and the few functions that differ between engines. Its docstring has the same
query in DuckDB's SQL, with the same result columns.
"""

from datetime import date
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

from zmesh.data import Dataset
from zmesh.data.expressions import Expr


def join(left: Dataset, right: Dataset, on: Any, right_on: Any = None, how: str = "inner") -> Dataset:
    """Join on columns of different names."""
    return left.join(right, how, on=on, right_on=right_on)


def during(day: Expr, first: tuple[int, int, int], end: tuple[int, int, int]) -> Expr:
    """Test for a half-open range of dates."""
    return (day >= date(*first)) & (day < date(*end))


def net(t: SimpleNamespace) -> Expr:
    """Return the price after the discount, which the SQL calls `net`."""
    return t.col("l_extendedprice") * (1 - t.col("l_discount"))


def nations_in(t: SimpleNamespace, region: str) -> Dataset:
    """Return the nations of a region."""
    return join(t.nation, t.region, "n_regionkey", "r_regionkey").filter(t.col("r_name") == region)


def suppliers_in(t: SimpleNamespace, nation: str) -> Dataset:
    """Return the suppliers of a nation."""
    return join(t.supplier, t.nation, "s_nationkey", "n_nationkey").filter(t.col("n_name") == nation)


def q1(t: SimpleNamespace) -> Dataset:
    """SELECT l_returnflag, l_linestatus, sum(l_quantity), sum(l_extendedprice), sum(net), sum(net * (1 + l_tax)),
    avg(l_quantity), avg(l_extendedprice), avg(l_discount), count(*)
    FROM lineitem WHERE l_shipdate <= '1998-09-02' GROUP BY ALL ORDER BY ALL
    """
    keys = ["l_returnflag", "l_linestatus"]
    sums = {"quantity": "l_quantity", "price": "l_extendedprice", "net": net(t), "gross": net(t) * (1 + t.col("l_tax"))}
    means = [t.Mean(name, f"mean {name}") for name in ("l_quantity", "l_extendedprice", "l_discount")]
    groups = t.lineitem.filter(t.col("l_shipdate") <= date(1998, 9, 2)).groupby(keys)
    return groups.aggregate(*(t.Sum(on, name) for name, on in sums.items()), *means, t.Count(None, "n")).sort(keys)


def q2(t: SimpleNamespace) -> Dataset:
    """SELECT s_acctbal, n_name, s_name, p_partkey, p_mfgr, s_address, s_phone, s_comment
    FROM part JOIN partsupp ON p_partkey = ps_partkey JOIN supplier ON s_suppkey = ps_suppkey
    JOIN nation ON s_nationkey = n_nationkey JOIN region ON n_regionkey = r_regionkey
    WHERE p_size = 15 AND p_type LIKE '%BRASS' AND r_name = 'EUROPE'
    QUALIFY ps_supplycost = min(ps_supplycost) OVER (PARTITION BY p_partkey) ORDER BY 1 DESC, 2, 3, 4 LIMIT 100
    """
    rows = join(join(t.part, t.partsupp, "p_partkey", "ps_partkey"), t.supplier, "ps_suppkey", "s_suppkey")
    rows = join(rows, nations_in(t, "EUROPE"), "s_nationkey", "n_nationkey")
    rows = rows.filter((t.col("p_size") == 15) & t.col("p_type").str.ends_with("BRASS"))
    cheapest = rows.groupby("p_partkey").aggregate(t.Min("ps_supplycost", "ps_supplycost"))
    keys = ["s_acctbal", "n_name", "s_name", "p_partkey"]
    rows = join(rows, cheapest, ["p_partkey", "ps_supplycost"]).sort(keys, [True, False, False, False])
    return rows.select_columns([*keys, "p_mfgr", "s_address", "s_phone", "s_comment"]).limit(100)


def q3(t: SimpleNamespace) -> Dataset:
    """SELECT o_orderkey, o_orderdate, o_shippriority, sum(net)
    FROM customer JOIN orders ON c_custkey = o_custkey JOIN lineitem ON l_orderkey = o_orderkey
    WHERE c_mktsegment = 'BUILDING' AND o_orderdate < '1995-03-15' AND l_shipdate > '1995-03-15'
    GROUP BY ALL ORDER BY 4 DESC, 2 LIMIT 10
    """
    day = date(1995, 3, 15)
    rows = join(join(t.customer, t.orders, "c_custkey", "o_custkey"), t.lineitem, "o_orderkey", "l_orderkey")
    rows = rows.filter(
        (t.col("c_mktsegment") == "BUILDING") & (t.col("o_orderdate") < day) & (t.col("l_shipdate") > day)
    )
    rows = rows.groupby(["o_orderkey", "o_orderdate", "o_shippriority"]).aggregate(t.Sum(net(t), "revenue"))
    return rows.sort(["revenue", "o_orderdate"], [True, False]).limit(10)


def q4(t: SimpleNamespace) -> Dataset:
    """SELECT o_orderpriority, count(*) FROM orders WHERE o_orderdate BETWEEN '1993-07-01' AND '1993-09-30'
    AND o_orderkey IN (SELECT l_orderkey FROM lineitem WHERE l_commitdate < l_receiptdate) GROUP BY 1 ORDER BY 1
    """
    late = t.lineitem.filter(t.col("l_commitdate") < t.col("l_receiptdate"))
    rows = join(t.orders, late, "o_orderkey", "l_orderkey", "left_semi")
    rows = rows.filter(during(t.col("o_orderdate"), (1993, 7, 1), (1993, 10, 1)))
    return rows.groupby("o_orderpriority").aggregate(t.Count(None, "n")).sort("o_orderpriority")


def q5(t: SimpleNamespace) -> Dataset:
    """SELECT n_name, sum(net) FROM region JOIN nation ON n_regionkey = r_regionkey
    JOIN customer ON c_nationkey = n_nationkey JOIN orders ON c_custkey = o_custkey
    JOIN lineitem ON l_orderkey = o_orderkey JOIN supplier ON l_suppkey = s_suppkey AND c_nationkey = s_nationkey
    WHERE r_name = 'ASIA' AND year(o_orderdate) = 1994 GROUP BY 1 ORDER BY 2 DESC
    """
    rows = join(nations_in(t, "ASIA"), t.customer, "n_nationkey", "c_nationkey")
    rows = join(join(rows, t.orders, "c_custkey", "o_custkey"), t.lineitem, "o_orderkey", "l_orderkey")
    rows = join(rows, t.supplier, ["l_suppkey", "n_nationkey"], ["s_suppkey", "s_nationkey"])
    rows = rows.filter(during(t.col("o_orderdate"), (1994, 1, 1), (1995, 1, 1)))
    return rows.groupby("n_name").aggregate(t.Sum(net(t), "revenue")).sort("revenue", True)


def q6(t: SimpleNamespace) -> Dataset:
    """SELECT sum(l_extendedprice * l_discount) FROM lineitem
    WHERE year(l_shipdate) = 1994 AND l_discount BETWEEN 0.05 AND 0.07 AND l_quantity < 24
    """
    rows = t.lineitem.filter(during(t.col("l_shipdate"), (1994, 1, 1), (1995, 1, 1)) & (t.col("l_quantity") < 24))
    rows = rows.filter(t.between(t.col("l_discount"), Decimal("0.05"), Decimal("0.07")))
    return rows.groupby(None).aggregate(t.Sum(t.col("l_extendedprice") * t.col("l_discount"), "revenue"))


def q7(t: SimpleNamespace) -> Dataset:
    """SELECT s.n_name, c.n_name, year(l_shipdate), sum(net)
    FROM lineitem JOIN supplier ON s_suppkey = l_suppkey JOIN orders ON o_orderkey = l_orderkey
    JOIN customer ON c_custkey = o_custkey JOIN nation s ON s_nationkey = s.n_nationkey
    JOIN nation c ON c_nationkey = c.n_nationkey WHERE year(l_shipdate) IN (1995, 1996) AND s.n_name <> c.n_name
    AND s.n_name IN ('FRANCE', 'GERMANY') AND c.n_name IN ('FRANCE', 'GERMANY') GROUP BY ALL ORDER BY ALL
    """
    both = t.nation.filter(t.col("n_name").is_in(["FRANCE", "GERMANY"])).select_columns(["n_nationkey", "n_name"])
    buyers = join(t.customer, both, "c_nationkey", "n_nationkey").rename_columns({"n_name": "to"})
    sellers = join(t.supplier, both, "s_nationkey", "n_nationkey").rename_columns({"n_name": "from"})
    rows = join(join(buyers, t.orders, "c_custkey", "o_custkey"), t.lineitem, "o_orderkey", "l_orderkey")
    rows = join(rows, sellers, "l_suppkey", "s_suppkey").with_column("year", t.col("l_shipdate").dt.year())
    rows = rows.filter((t.col("from") != t.col("to")) & during(t.col("l_shipdate"), (1995, 1, 1), (1997, 1, 1)))
    return rows.groupby(["from", "to", "year"]).aggregate(t.Sum(net(t), "revenue")).sort(["from", "to", "year"])


def q8(t: SimpleNamespace) -> Dataset:
    """SELECT year(o_orderdate), sum(if(s.n_name = 'BRAZIL', net, 0)) / sum(net)
    FROM part JOIN lineitem ON p_partkey = l_partkey JOIN supplier ON s_suppkey = l_suppkey
    JOIN orders ON l_orderkey = o_orderkey JOIN customer ON o_custkey = c_custkey
    JOIN nation c ON c_nationkey = c.n_nationkey JOIN region ON c.n_regionkey = r_regionkey
    JOIN nation s ON s_nationkey = s.n_nationkey WHERE r_name = 'AMERICA' AND year(o_orderdate) IN (1995, 1996)
    AND p_type = 'ECONOMY ANODIZED STEEL' GROUP BY 1 ORDER BY 1
    """
    rows = join(join(t.part, t.lineitem, "p_partkey", "l_partkey"), t.supplier, "l_suppkey", "s_suppkey")
    rows = join(join(rows, t.orders, "l_orderkey", "o_orderkey"), t.customer, "o_custkey", "c_custkey")
    rows = join(rows, nations_in(t, "AMERICA"), "c_nationkey", "n_nationkey", "left_semi")
    rows = join(rows, t.nation, "s_nationkey", "n_nationkey").filter(t.col("p_type") == "ECONOMY ANODIZED STEEL")
    rows = rows.filter(during(t.col("o_orderdate"), (1995, 1, 1), (1997, 1, 1)))
    brazil = t.when(t.col("n_name") == "BRAZIL").then(net(t)).otherwise(0)
    rows = rows.with_column("year", t.col("o_orderdate").dt.year()).groupby("year")
    rows = rows.aggregate(t.Sum(brazil, "part"), t.Sum(net(t), "whole"))
    return rows.with_column("share", t.real("part") / t.real("whole")).select_columns(["year", "share"]).sort("year")


def q9(t: SimpleNamespace) -> Dataset:
    """SELECT n_name, year(o_orderdate), sum(net - ps_supplycost * l_quantity)
    FROM part JOIN partsupp ON p_partkey = ps_partkey JOIN supplier ON s_suppkey = ps_suppkey
    JOIN lineitem ON ps_suppkey = l_suppkey AND ps_partkey = l_partkey JOIN orders ON o_orderkey = l_orderkey
    JOIN nation ON s_nationkey = n_nationkey WHERE p_name LIKE '%green%' GROUP BY ALL ORDER BY 1, 2 DESC
    """
    rows = join(join(t.part, t.partsupp, "p_partkey", "ps_partkey"), t.supplier, "ps_suppkey", "s_suppkey")
    rows = join(rows, t.lineitem, ["p_partkey", "ps_suppkey"], ["l_partkey", "l_suppkey"])
    rows = join(join(rows, t.orders, "l_orderkey", "o_orderkey"), t.nation, "s_nationkey", "n_nationkey")
    rows = rows.filter(t.col("p_name").str.contains("green")).with_column("year", t.col("o_orderdate").dt.year())
    profit = t.Sum(net(t) - t.col("ps_supplycost") * t.col("l_quantity"), "profit")
    return rows.groupby(["n_name", "year"]).aggregate(profit).sort(["n_name", "year"], [False, True])


def q10(t: SimpleNamespace) -> Dataset:
    """SELECT c_custkey, c_name, c_acctbal, c_phone, n_name, c_address, c_comment, sum(net)
    FROM customer JOIN orders ON c_custkey = o_custkey JOIN lineitem ON l_orderkey = o_orderkey
    JOIN nation ON c_nationkey = n_nationkey
    WHERE o_orderdate BETWEEN '1993-10-01' AND '1993-12-31' AND l_returnflag = 'R' GROUP BY ALL ORDER BY 8 DESC LIMIT 20
    """
    rows = join(join(t.customer, t.orders, "c_custkey", "o_custkey"), t.lineitem, "o_orderkey", "l_orderkey")
    rows = join(rows, t.nation, "c_nationkey", "n_nationkey")
    rows = rows.filter(during(t.col("o_orderdate"), (1993, 10, 1), (1994, 1, 1)) & (t.col("l_returnflag") == "R"))
    groups = rows.groupby(["c_custkey", "c_name", "c_acctbal", "c_phone", "n_name", "c_address", "c_comment"])
    return groups.aggregate(t.Sum(net(t), "revenue")).sort("revenue", True).limit(20)


def q11(t: SimpleNamespace) -> Dataset:
    """SELECT ps_partkey, sum(ps_supplycost * ps_availqty) AS worth
    FROM partsupp JOIN supplier ON ps_suppkey = s_suppkey JOIN nation ON s_nationkey = n_nationkey
    WHERE n_name = 'GERMANY' GROUP BY 1
    QUALIFY worth * (SELECT count(*) FROM supplier) > sum(worth) OVER () ORDER BY 2 DESC, 1
    """
    rows = join(t.partsupp, suppliers_in(t, "GERMANY"), "ps_suppkey", "s_suppkey").groupby("ps_partkey")
    rows = rows.aggregate(t.Sum(t.col("ps_supplycost") * t.col("ps_availqty"), "worth")).materialize()
    rows = rows.filter(t.col("worth") * t.supplier.count() > rows.sum("worth"))  # the fraction is 0.0001 / scale
    return rows.sort(["worth", "ps_partkey"], [True, False])


def q12(t: SimpleNamespace) -> Dataset:
    """SELECT l_shipmode, count_if(o_orderpriority < '3'), count_if(o_orderpriority > '3')
    FROM orders JOIN lineitem ON o_orderkey = l_orderkey WHERE l_shipmode IN ('MAIL', 'SHIP')
    AND l_shipdate < l_commitdate AND l_commitdate < l_receiptdate AND year(l_receiptdate) = 1994 GROUP BY 1 ORDER BY 1
    """
    rows = join(t.orders, t.lineitem, "o_orderkey", "l_orderkey").filter(t.col("l_shipmode").is_in(["MAIL", "SHIP"]))
    rows = rows.filter((t.col("l_shipdate") < t.col("l_commitdate")) & (t.col("l_commitdate") < t.col("l_receiptdate")))
    rows = rows.filter(during(t.col("l_receiptdate"), (1994, 1, 1), (1995, 1, 1)))
    is_high = t.col("o_orderpriority").is_in(["1-URGENT", "2-HIGH"])
    return rows.groupby("l_shipmode").aggregate(t.Sum(is_high, "high"), t.Sum(~is_high, "low")).sort("l_shipmode")


def q13(t: SimpleNamespace) -> Dataset:
    """SELECT n, count(*) FROM (SELECT count(o_orderkey) AS n FROM customer LEFT JOIN orders
    ON c_custkey = o_custkey AND o_comment NOT LIKE '%special%requests%' GROUP BY c_custkey)
    GROUP BY 1 ORDER BY 2 DESC, 1 DESC
    """
    rows = join(
        t.customer,
        t.orders.filter(~t.matches("o_comment", "special.*requests")),
        "c_custkey",
        "o_custkey",
        "left_outer",
    )
    rows = rows.groupby("c_custkey").aggregate(t.Count("o_orderkey", "n"))
    return rows.groupby("n").aggregate(t.Count(None, "customers")).sort(["customers", "n"], True)


def q14(t: SimpleNamespace) -> Dataset:
    """SELECT 100 * sum(if(p_type LIKE 'PROMO%', net, 0)) / sum(net) FROM lineitem JOIN part ON l_partkey = p_partkey
    WHERE l_shipdate BETWEEN '1995-09-01' AND '1995-09-30'
    """
    rows = join(t.lineitem, t.part, "l_partkey", "p_partkey").filter(
        during(t.col("l_shipdate"), (1995, 9, 1), (1995, 10, 1))
    )
    promoted = t.when(t.col("p_type").str.starts_with("PROMO")).then(net(t)).otherwise(0)
    rows = rows.groupby(None).aggregate(t.Sum(promoted, "part"), t.Sum(net(t), "whole"))
    return rows.with_column("share", 100 * t.real("part") / t.real("whole")).select_columns(["share"])


def q15(t: SimpleNamespace) -> Dataset:
    """SELECT s_suppkey, s_name, s_address, s_phone, sum(net) AS revenue FROM supplier JOIN lineitem
    ON s_suppkey = l_suppkey WHERE l_shipdate BETWEEN '1996-01-01' AND '1996-03-31'
    GROUP BY 1, 2, 3, 4 QUALIFY revenue = max(revenue) OVER () ORDER BY 1
    """
    rows = t.lineitem.filter(during(t.col("l_shipdate"), (1996, 1, 1), (1996, 4, 1)))
    rows = rows.groupby("l_suppkey").aggregate(t.Sum(net(t), "revenue")).materialize()
    rows = join(t.supplier, rows.filter(t.col("revenue") == rows.max("revenue")), "s_suppkey", "l_suppkey")
    return rows.select_columns(["s_suppkey", "s_name", "s_address", "s_phone", "revenue"]).sort("s_suppkey")


def q16(t: SimpleNamespace) -> Dataset:
    """SELECT p_brand, p_type, p_size, count(DISTINCT ps_suppkey)
    FROM partsupp JOIN part ON p_partkey = ps_partkey JOIN supplier ON ps_suppkey = s_suppkey
    WHERE p_brand <> 'Brand#45' AND p_type NOT LIKE 'MEDIUM POLISHED%' AND p_size IN (3, 9, 14, 19, 23, 36, 45, 49)
    AND s_comment NOT LIKE '%Customer%Complaints%' GROUP BY ALL ORDER BY 4 DESC, 1, 2, 3
    """
    rows = join(t.part, t.partsupp, "p_partkey", "ps_partkey").filter(
        t.col("p_size").is_in([3, 9, 14, 19, 23, 36, 45, 49])
    )
    rows = rows.filter((t.col("p_brand") != "Brand#45") & ~t.col("p_type").str.starts_with("MEDIUM POLISHED"))
    blamed, keys = t.supplier.filter(t.matches("s_comment", "Customer.*Complaints")), ["p_brand", "p_type", "p_size"]
    groups = join(rows, blamed, "ps_suppkey", "s_suppkey", "left_anti").groupby(keys)
    return groups.aggregate(t.CountDistinct("ps_suppkey", "n")).sort(["n", *keys], [True, False, False, False])


def q17(t: SimpleNamespace) -> Dataset:
    """SELECT sum(l_extendedprice) / 7 FROM (FROM lineitem JOIN part ON p_partkey = l_partkey
    WHERE p_brand = 'Brand#23' AND p_container = 'MED BOX'
    QUALIFY l_quantity < 0.2 * avg(l_quantity) OVER (PARTITION BY p_partkey))
    """
    rows = join(t.part, t.lineitem, "p_partkey", "l_partkey")
    rows = rows.filter((t.col("p_brand") == "Brand#23") & (t.col("p_container") == "MED BOX"))
    rows = join(rows, rows.groupby("p_partkey").aggregate(t.Mean("l_quantity", "usual")), "p_partkey")
    rows = rows.filter(t.col("l_quantity") < 0.2 * t.col("usual"))
    return rows.groupby(None).aggregate(t.Sum(t.real("l_extendedprice") / 7, "yearly"))


def q18(t: SimpleNamespace) -> Dataset:
    """SELECT c_name, c_custkey, o_orderkey, o_orderdate, o_totalprice, quantity FROM customer
    JOIN orders ON c_custkey = o_custkey JOIN (SELECT l_orderkey, sum(l_quantity) AS quantity FROM lineitem GROUP BY 1)
    ON o_orderkey = l_orderkey WHERE quantity > 300 ORDER BY 5 DESC, 4 LIMIT 100
    """
    large = t.lineitem.groupby("l_orderkey").aggregate(t.Sum("l_quantity", "quantity")).filter(t.col("quantity") > 300)
    rows = join(t.customer, join(t.orders, large, "o_orderkey", "l_orderkey"), "c_custkey", "o_custkey")
    rows = rows.select_columns(["c_name", "c_custkey", "o_orderkey", "o_orderdate", "o_totalprice", "quantity"])
    return rows.sort(["o_totalprice", "o_orderdate"], [True, False]).limit(100)


def q19(t: SimpleNamespace) -> Dataset:
    """SELECT sum(net) FROM lineitem JOIN part ON p_partkey = l_partkey JOIN (VALUES
    ('Brand#12', 'SM (CASE|BOX|PACK|PKG)', 1, 5), ('Brand#23', 'MED (BAG|BOX|PACK|PKG)', 10, 10),
    ('Brand#34', 'LG (CASE|BOX|PACK|PKG)', 20, 15)) AS wanted(brand, containers, quantity, size) ON p_brand = brand
    WHERE p_container SIMILAR TO containers AND l_quantity - quantity BETWEEN 0 AND 10 AND p_size BETWEEN 1 AND size
    AND l_shipmode IN ('AIR', 'AIR REG') AND l_shipinstruct = 'DELIVER IN PERSON'
    """

    def offer(brand: int, prefix: str, container: str, quantity: int, size: int) -> Expr:
        is_packed = t.col("p_container").is_in([f"{prefix} {one}" for one in (container, "BOX", "PACK", "PKG")])
        fits = t.between(t.col("l_quantity"), quantity, quantity + 10) & t.between(t.col("p_size"), 1, size)
        return (t.col("p_brand") == f"Brand#{brand}") & is_packed & fits

    rows = join(t.part, t.lineitem, "p_partkey", "l_partkey")
    rows = rows.filter(t.col("l_shipmode").is_in(["AIR", "AIR REG"]) & (t.col("l_shipinstruct") == "DELIVER IN PERSON"))
    rows = rows.filter(
        offer(12, "SM", "CASE", 1, 5) | offer(23, "MED", "BAG", 10, 10) | offer(34, "LG", "CASE", 20, 15)
    )
    return rows.groupby(None).aggregate(t.Sum(net(t), "revenue"))


def q20(t: SimpleNamespace) -> Dataset:
    """SELECT s_name, s_address FROM supplier JOIN nation ON s_nationkey = n_nationkey WHERE n_name = 'CANADA'
    AND s_suppkey IN (SELECT ps_suppkey FROM partsupp JOIN part ON ps_partkey = p_partkey
    JOIN lineitem ON l_partkey = ps_partkey AND l_suppkey = ps_suppkey WHERE p_name LIKE 'forest%'
    AND year(l_shipdate) = 1994 GROUP BY ps_suppkey, ps_partkey HAVING 2 * min(ps_availqty) > sum(l_quantity))
    ORDER BY 1
    """
    shipped = t.lineitem.filter(during(t.col("l_shipdate"), (1994, 1, 1), (1995, 1, 1)))
    shipped = shipped.groupby(["l_partkey", "l_suppkey"]).aggregate(t.Sum("l_quantity", "quantity"))
    rows = join(t.partsupp, t.part, "ps_partkey", "p_partkey").filter(t.col("p_name").str.starts_with("forest"))
    rows = join(rows, shipped, ["ps_partkey", "ps_suppkey"], ["l_partkey", "l_suppkey"])
    rows = rows.filter(2 * t.col("ps_availqty") > t.col("quantity"))
    rows = join(suppliers_in(t, "CANADA"), rows, "s_suppkey", "ps_suppkey", "left_semi")
    return rows.select_columns(["s_name", "s_address"]).sort("s_name")


def q21(t: SimpleNamespace) -> Dataset:
    """SELECT s_name, count(*) FROM supplier JOIN lineitem own ON s_suppkey = l_suppkey
    JOIN orders ON o_orderkey = l_orderkey JOIN nation ON s_nationkey = n_nationkey
    WHERE o_orderstatus = 'F' AND l_receiptdate > l_commitdate AND n_name = 'SAUDI ARABIA'
    AND (SELECT bool_and(l_receiptdate <= l_commitdate) FROM lineitem
    WHERE l_orderkey = own.l_orderkey AND l_suppkey <> own.l_suppkey) GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 100
    """
    is_late = t.col("l_receiptdate") > t.col("l_commitdate")
    own = join(suppliers_in(t, "SAUDI ARABIA"), t.lineitem.filter(is_late), "s_suppkey", "l_suppkey")
    own = join(t.orders, own, "o_orderkey", "l_orderkey").filter(t.col("o_orderstatus") == "F")
    keys = ["s_name", "s_suppkey", "o_orderkey", "line"]
    own = own.rename_columns({"l_linenumber": "line"}).select_columns(keys)
    others = join(own, t.lineitem, "o_orderkey", "l_orderkey").filter(t.col("l_suppkey") != t.col("s_suppkey"))
    rows = others.groupby(keys).aggregate(t.Sum(is_late, "late")).filter(t.col("late") == 0)
    return rows.groupby("s_name").aggregate(t.Count(None, "n")).sort(["n", "s_name"], [True, False]).limit(100)


def q22(t: SimpleNamespace) -> Dataset:
    """WITH chosen AS (FROM customer WHERE c_phone[:2] IN ('13', '17', '18', '23', '29', '30', '31'))
    SELECT c_phone[:2], count(*), sum(c_acctbal) FROM chosen ANTI JOIN orders ON o_custkey = c_custkey
    WHERE c_acctbal > (SELECT avg(c_acctbal) FROM chosen WHERE c_acctbal > 0) GROUP BY 1 ORDER BY 1
    """
    rows = t.customer.with_column("code", t.col("c_phone").str.slice(0, 2))
    rows = rows.filter(t.col("code").is_in(["13", "17", "18", "23", "29", "30", "31"]))
    rows = rows.filter(t.col("c_acctbal") > rows.filter(t.col("c_acctbal") > 0).mean("c_acctbal"))
    groups = join(rows, t.orders, "c_custkey", "o_custkey", "left_anti").groupby("code")
    return groups.aggregate(t.Count(None, "n"), t.Sum("c_acctbal", "balance")).sort("code")
