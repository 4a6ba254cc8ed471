"""Expressions over columns: `col("price") * 2 > lit(5)`. They are data, which Arrow computes. Names are Ray's."""

import ast
import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from functools import partial
from typing import Any

import pyarrow as pa

from zmesh.data.datatype import DataType
from zmesh.data.engine import arithmetic, blocks, kernels
from zmesh.data.engine.chain import note_division
from zmesh.data.engine.imports import without_pandas
from zmesh.data.engine.imports.later import pc

Text = str  # the property `str` of Expr hides the type there


class Expr:
    """Something to compute for each row.

    Attributes:
        name: of the column with the result; None if it has none yet.

    Example:
        >>> from zmesh.data.expressions import col
        >>> zmesh.data.range(3).with_column("twice", col("id") * 2).take_all()[2]
        {'id': 2, 'twice': 4}
    """

    def __init__(self, function: Callable[..., Any], parts: Sequence[Any], text: str, name: str | None = None) -> None:
        self._function, self._parts, self._text, self.name = function, parts, text, name

    def compute(self, column: Callable[[str], Any], step: int | None = None) -> Any:
        """Return the result: an array or a scalar.

        Args:
            column: returns the column of a name.
            step: identifies the step for `note_division`; None: nothing is noted.
        """
        if self._function is _column:
            return column(self._parts[0])
        values = [part.compute(column, step) if isinstance(part, Expr) else part for part in self._parts]
        is_comparison = self._function in (*_in_bounds(), pc.not_equal)
        if is_comparison:
            values = [_as_time(*values), _as_time(*reversed(values))]
        for one in values:
            if isinstance(one, pa.Array | pa.ChunkedArray) and pa.types.is_null(one.type):
                return _without_type(self._function, values, one)
        result = _compare(self._function, *values) if is_comparison else self._function(*values)
        if self._function is _divide and step is not None and not isinstance(result, pa.Scalar):
            is_integer = pa.types.is_integer(result.type)
            if not is_integer or arithmetic.has_remainder(values[0], values[1], result):
                note_division(step, self._text, is_integer)
        return result

    def may_hold(self, bounds: "dict[Text, tuple[Any, Any] | None]") -> bool:
        """Return whether it may be true for a row, as far as that can be seen.

        Args:
            bounds: {column: its least and its greatest value}; None if they are not known.
        """
        one: Any = next(iter(self._parts), None)
        two: Any = self._parts[-1] if self._parts else None
        if self._function is pc.and_kleene:
            return bool(one.may_hold(bounds) and two.may_hold(bounds))
        if self._function is pc.or_kleene:
            return bool(one.may_hold(bounds) or two.may_hold(bounds))
        compare = _in_bounds().get(self._function)
        if compare is None or one._function is not _column or two._function is not _same:
            return True
        found, value = bounds.get(one.name), two._parts[0]
        if found is not None and {type(found[0]), type(value)} == {Decimal, float}:
            found, value = (float(found[0]), float(found[1])), float(value)  # as `compute` compares them
        try:
            return found is None or isinstance(value, Expr) or bool(compare(*found, value))
        except TypeError:  # the column has another type, which is converted when it is compared
            return True

    def alias(self, name: str) -> "Expr":
        """Return it with another name for its result."""
        return Expr(_same, [self], f"{self._text} as {name}", name)

    def cast(self, target_type: Any, *, safe: bool = True) -> "Expr":
        """Return it converted to a type of Arrow, or to that of its name, such as "int64"."""
        kind = getattr(target_type, "to_arrow_dtype", lambda: target_type)()
        return Expr(partial(arithmetic.cast, kind=kind, safe=safe), [self], f"{self._text}.cast({kind})")

    def is_null(self) -> "Expr":
        """Return whether the value is missing."""
        return self._call(pc.is_null, "is_null")

    def is_not_null(self) -> "Expr":
        """Return whether there is a value."""
        return self._call(pc.is_valid, "is_not_null")

    def fill_null(self, fill_value: Any) -> "Expr":
        """Return it with another value where it is missing. Integers become floats if that value has a fraction."""
        return self._call(arithmetic.fill_null, "fill_null", fill_value)

    def is_in(self, values: Sequence[Any]) -> "Expr":
        """Return whether the value is one of `values`."""
        return self._call(arithmetic.is_in, "is_in", tuple(values))

    def not_in(self, values: Sequence[Any]) -> "Expr":
        """Return whether the value is none of `values`."""
        return ~self.is_in(values)

    def _call(self, function: Callable[..., Any], name: str, *others: Any) -> "Expr":
        return Expr(function, [self, *others], f"{self._text}.{name}({', '.join(map(repr, others))})")

    def _with(self, other: Any, function: Callable[..., Any], sign: str, *, is_swapped: bool = False) -> "Expr":
        other = other if isinstance(other, Expr) else lit(other)
        one, two = (other, self) if is_swapped else (self, other)
        return Expr(function, [one, two], f"({one._text} {sign} {two._text})")

    def _calculate(self, other: Any, sign: str, *, is_swapped: bool = False) -> "Expr":
        return self._with(other, partial(arithmetic.calculate, sign), sign, is_swapped=is_swapped)

    def __add__(self, other: Any) -> "Expr":
        return self._with(other, _add, "+")

    def __radd__(self, other: Any) -> "Expr":
        return self._with(other, _add, "+", is_swapped=True)

    def __sub__(self, other: Any) -> "Expr":
        return self._calculate(other, "-")

    def __rsub__(self, other: Any) -> "Expr":
        return self._calculate(other, "-", is_swapped=True)

    def __mul__(self, other: Any) -> "Expr":
        return self._calculate(other, "*")

    __rmul__ = __mul__

    def __truediv__(self, other: Any) -> "Expr":
        return self._with(other, _divide, "/")

    def __rtruediv__(self, other: Any) -> "Expr":
        return self._with(other, _divide, "/", is_swapped=True)

    def __floordiv__(self, other: Any) -> "Expr":
        return self._calculate(other, "//")

    def __rfloordiv__(self, other: Any) -> "Expr":
        return self._calculate(other, "//", is_swapped=True)

    def __mod__(self, other: Any) -> "Expr":
        return self._calculate(other, "%")

    def __rmod__(self, other: Any) -> "Expr":
        return self._calculate(other, "%", is_swapped=True)

    def __neg__(self) -> "Expr":
        return self._call(arithmetic.negate, "negate")

    def __gt__(self, other: Any) -> "Expr":
        return self._with(other, pc.greater, ">")

    def __ge__(self, other: Any) -> "Expr":
        return self._with(other, pc.greater_equal, ">=")

    def __lt__(self, other: Any) -> "Expr":
        return self._with(other, pc.less, "<")

    def __le__(self, other: Any) -> "Expr":
        return self._with(other, pc.less_equal, "<=")

    def __eq__(self, other: object) -> "Expr":  # type: ignore[override]  # as in Ray, pandas and polars
        return self._with(other, pc.equal, "==")

    def __ne__(self, other: object) -> "Expr":  # type: ignore[override]  # as in Ray, pandas and polars
        return self._with(other, pc.not_equal, "!=")

    __hash__ = object.__hash__

    def __and__(self, other: Any) -> "Expr":
        return self._with(other, pc.and_kleene, "&")

    def __or__(self, other: Any) -> "Expr":
        return self._with(other, pc.or_kleene, "|")

    def __invert__(self) -> "Expr":
        return Expr(pc.invert, [self], f"~{self._text}")

    def __bool__(self) -> bool:
        raise TypeError(f"{self._text} has a value for each row: write & | ~ in place of and, or, not")

    @property
    def str(self) -> "_Functions":
        """Functions of texts, e.g. `col("name").str.upper()`."""
        return _Functions(self, "str", _of_texts())

    @property
    def dt(self) -> "_Functions":
        """Functions of times, e.g. `col("day").dt.year()`."""
        return _Functions(self, "dt", _of_times())

    @property
    def list(self) -> "_Functions":
        """Functions of lists, e.g. `col("words").list.len()`; `.list[0]` is the first value, and slices work, too."""
        return _Functions(self, "list", _of_lists())

    @property
    def struct(self) -> "_Functions":
        """What dicts hold, e.g. `col("user").struct["age"]`."""
        return _Functions(self, "struct", {"field": pc.struct_field, "field_by_index": pc.struct_field})

    def __getattr__(self, name: Text) -> Any:
        if name in _of_numbers():
            return getattr(_Functions(self, "", _of_numbers()), name)
        raise AttributeError(f"an expression has no {name!r}")

    def __repr__(self) -> Text:
        return self._text


class _Functions:
    """Functions of Arrow under the names of a namespace."""

    def __init__(self, value: Expr, space: str, names: dict[str, Any]) -> None:
        self._value, self._space, self._names = value, space, names

    def __getattr__(self, name: str) -> Callable[..., Expr]:
        function = self._names.get(name)
        if function is None:
            raise AttributeError(f".{self._space} has no {name!r}: there are {', '.join(self._names)}")
        called = f"{self._space}.{name}".lstrip(".")
        return lambda *args, **named: self._value._call(partial(function, **named), called, *args)

    def __getitem__(self, key: Any) -> Expr:
        if isinstance(key, slice):
            return self.slice(key.start or 0, key.stop, key.step or 1)
        return self.field(key) if self._space == "struct" else self.get(key)


def _stripped(side: str, value: Any, characters: str | None = None) -> Any:
    if characters is None:
        return getattr(pc, f"utf8_{side}trim_whitespace")(value)
    return getattr(pc, f"utf8_{side}trim")(value, characters)


def _padded(value: Any, width: int, fillchar: str = " ", side: str = "right") -> Any:
    return {"left": pc.utf8_lpad, "right": pc.utf8_rpad, "both": pc.utf8_center}[side](value, width, fillchar)


def _rounded(how: str, value: Any, unit: str) -> Any:
    return getattr(pc, f"{how}_temporal")(value, unit=unit)


_CASES = ("upper", "lower", "capitalize", "title", "swapcase")
_SHAPES = ("reverse", "lpad", "rpad", "center", "replace_slice", "split_whitespace")
_TRANSCENDENTAL = ("ln", "log10", "log2", "exp", "sin", "cos", "tan", "asin", "acos", "atan")
_TESTS = ("alnum", "alpha", "decimal", "digit", "lower", "numeric", "printable", "space", "title", "upper")


@functools.cache
def _of_texts() -> dict[str, Any]:
    return {
        **{name: getattr(pc, f"utf8_{name}") for name in (*_CASES, *_SHAPES)},
        **{f"is_{name}": getattr(pc, f"utf8_is_{name}") for name in _TESTS},
        **{f"{side}strip": partial(_stripped, side) for side in ("", "l", "r")},
        "len": pc.utf8_length, "byte_len": pc.binary_length, "is_ascii": pc.string_is_ascii, "pad": _padded,
        "starts_with": pc.starts_with, "ends_with": pc.ends_with, "contains": pc.match_substring,
        "match": pc.match_like, "count": pc.count_substring, "find": pc.find_substring,
        "replace": pc.replace_substring, "split": pc.split_pattern,
        "match_regex": pc.match_substring_regex, "count_regex": pc.count_substring_regex, "extract": pc.extract_regex,
        "find_regex": pc.find_substring_regex, "replace_regex": pc.replace_substring_regex,
        "split_regex": pc.split_pattern_regex, "slice": pc.utf8_slice_codeunits, "repeat": pc.binary_repeat,
    }  # fmt: skip


@functools.cache
def _of_times() -> dict[str, Any]:
    return {
        name: getattr(pc, name)
        for name in ("year", "month", "day", "hour", "minute", "second", "strftime", "quarter", "day_of_week")
    } | {how: partial(_rounded, how) for how in ("floor", "ceil", "round")}


@functools.cache
def _of_lists() -> dict[str, Any]:
    return {"len": pc.list_value_length, "get": pc.list_element, "slice": pc.list_slice, "sort": kernels.sort_lists}


@functools.cache
def _of_numbers() -> dict[str, Any]:
    return {
        **{name: partial(arithmetic.unary, name) for name in ("ceil", "floor", "round", "trunc", "sign")},
        **{name: partial(arithmetic.approximate, name) for name in _TRANSCENDENTAL},
        "abs": partial(arithmetic.unary, "abs_checked"),
        "negate": arithmetic.negate,
        "power": arithmetic.power,
    }


def _column(name: str) -> Any:
    raise AssertionError("Expr.compute looks up columns itself")


def _same(value: Any) -> Any:
    return value


@functools.cache
def _in_bounds() -> dict[Any, Callable[[Any, Any, Any], Any]]:
    """Return {comparison: whether one of the values between two bounds may fulfil it}."""
    return {
        pc.less: lambda least, most, value: least < value,
        pc.less_equal: lambda least, most, value: least <= value,
        pc.greater: lambda least, most, value: most > value,
        pc.greater_equal: lambda least, most, value: most >= value,
        pc.equal: lambda least, most, value: least <= value <= most,
    }


def _without_type(function: Callable[..., Any], values: list[Any], nulls: Any) -> Any:
    """Call a function with a column of nulls, which has no type in this block: Arrow lacks many for that."""
    if function in (pc.and_kleene, pc.or_kleene):
        return function(*(pc.cast(one, pa.bool_()) for one in values))
    if function is arithmetic.fill_null:
        filler = arithmetic.operand(values[1])
        return function(values[0].cast(filler.type), filler) if nulls is values[0] else values[0]
    if function is arithmetic.is_in:
        return pa.repeat(without_pandas.scalar(None in values[1]), len(nulls))
    try:
        return function(*values)
    except pa.ArrowNotImplementedError:
        return nulls


def _as_time(value: Any, other: Any) -> Any:
    """Return a text that is compared with times as one of them; anything else as it is."""
    kind = _type_of(other)
    return without_pandas.scalar(value).cast(kind) if isinstance(value, str) and pa.types.is_temporal(kind) else value


def _compare(function: Callable[[Any, Any], Any], one: Any, two: Any) -> Any:
    try:
        return arithmetic.compare(function, one, two)
    except pa.ArrowNotImplementedError as error:
        if any(_type_of(part) in (pa.string(), pa.large_string()) for part in (one, two)):
            error.add_note(
                "zmesh.data: the column holds strings; convert it with cast(). Columns from directories such as "
                'year=2026 are strings unless you pass partitioning=Partitioning("hive", field_types={"year": int})'
            )
        raise


def _add(one: Any, two: Any) -> Any:
    """Add numbers, or put texts together."""
    one, two = map(arithmetic.operand, (one, two))
    one, two = (part.cast(pa.string()) if part.type == pa.large_string() else part for part in (one, two))
    if pa.string() in (one.type, two.type):
        return pc.binary_join_element_wise(one, two, without_pandas.scalar(""))
    return arithmetic.calculate("+", one, two)


def _divide(one: Any, two: Any) -> Any:
    return arithmetic.calculate("/", one, two)


def _type_of(value: Any) -> Any:
    return getattr(value, "type", pa.null())


def col(name: str) -> Expr:
    """Return the column of this name."""
    return Expr(_column, [name], f"col({name!r})", name)


def lit(value: Any) -> Expr:
    """Return a value, the same for each row."""
    return Expr(_same, [value], repr(value))


def udf(return_dtype: Any = None) -> Callable[[Callable[..., Any]], Callable[..., Expr]]:
    """Make a function of arrays of Arrow one of expressions: `@udf()`.

    Args:
        return_dtype: the type of the result, to which it is converted; None: as it is.

    Raises:
        TypeError: the brackets are missing, or it is given a class.
    """
    if inspect.isfunction(return_dtype):
        raise TypeError(f"write @udf() above {return_dtype.__name__}, with brackets")
    kind = (return_dtype if isinstance(return_dtype, DataType) else DataType(return_dtype)).to_arrow_dtype()

    def decorate(function: Callable[..., Any]) -> Callable[..., Expr]:
        if isinstance(function, type):
            raise TypeError(f"udf takes a function, and {function.__name__} is a class: pass that to map_batches")

        @functools.wraps(function)
        def call(*args: Any, **named: Any) -> Expr:
            shown = ", ".join([*map(repr, args), *(f"{name}={value!r}" for name, value in named.items())])
            called = partial(_called, function, kind, tuple(named))
            return Expr(called, [*args, *named.values()], f"{function.__name__}({shown})")

        return call

    return decorate


def _called(function: Callable[..., Any], kind: Any, names: Sequence[str], *args: Any) -> Any:
    """Return the column that a udf makes. The last of `args` are passed by their `names`."""
    count, giver = len(args) - len(names), f"udf({function.__name__})"
    result = function(*args[:count], **dict(zip(names, args[count:], strict=True)))
    if not isinstance(result, pa.Scalar):
        is_for_arrow = hasattr(result, "iloc") or hasattr(result, "__next__")  # a Series, or a generator
        result = pa.array(result) if is_for_arrow else blocks.column(result, "result", giver)
        for one in args:
            if isinstance(one, pa.Array | pa.ChunkedArray) and len(one) != len(result):
                raise ValueError(
                    f"{giver} returned {len(result):,} values for {len(one):,} rows: it needs one for each"
                )
    return result if kind is None else result.cast(kind)


def of_text(text: str) -> Expr:
    """Return the expression that a text such as "a > 3 and b in [1, 2]" means.

    Raises:
        ValueError: it is no such text.
    """
    try:
        found: Expr = _of_node(ast.parse(text, mode="eval").body)
        return found
    except SyntaxError:
        raise ValueError(f"{text!r} is no expression: write one like 'price > 3 and kind == \"a\"'") from None


_SIGNS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Add: lambda one, two: one + two,
    ast.Sub: lambda one, two: one - two,
    ast.Mult: lambda one, two: one * two,
    ast.Div: lambda one, two: one / two,
    ast.FloorDiv: lambda one, two: one // two,
    ast.Mod: lambda one, two: one % two,
    ast.Eq: lambda one, two: one == two,
    ast.NotEq: lambda one, two: one != two,
    ast.Lt: lambda one, two: one < two,
    ast.LtE: lambda one, two: one <= two,
    ast.Gt: lambda one, two: one > two,
    ast.GtE: lambda one, two: one >= two,
    ast.And: lambda one, two: one & two,
    ast.Or: lambda one, two: one | two,
}


def _of_node(node: ast.expr) -> Any:
    match node:
        case ast.Name(id=name):
            return col(name)
        case ast.Constant(value=value):
            return lit(value)
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            return ~_of_node(operand)
        case ast.UnaryOp(op=ast.USub(), operand=ast.Constant(value=value)):
            return lit(-value)  # type: ignore[operator]  # of another constant it is the user's mistake
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            return -_of_node(operand)
        case ast.BinOp(left=left, op=sign, right=right) if type(sign) in _SIGNS:
            return _SIGNS[type(sign)](_of_node(left), _of_node(right))
        case ast.Compare(left=left, ops=[ast.In() | ast.NotIn() as sign], comparators=[values]):
            found = _of_node(left).is_in(ast.literal_eval(values))
            return found if isinstance(sign, ast.In) else ~found
        case ast.Compare(left=left, ops=[sign], comparators=[right]) if type(sign) in _SIGNS:
            return _SIGNS[type(sign)](_of_node(left), _of_node(right))
        case ast.BoolOp(op=sign, values=values):
            found, *others = map(_of_node, values)
            for other in others:
                found = _SIGNS[type(sign)](found, other)
            return found
    raise ValueError(f"{ast.unparse(node)!r} cannot be computed for columns: pass a function, or use col()")


# What steps do with them


def needed_by(*parts: Any) -> list[str]:
    """Return the names of the columns that expressions need. Other values need none."""
    names: list[str] = []
    for one in parts:
        if isinstance(one, Expr):
            names += one._parts if one._function is _column else needed_by(*one._parts)
    return names


def divided_by(*parts: Any) -> list[str]:
    """Return the names of the columns that expressions need for a division."""
    names: list[str] = []
    for one in parts:
        if isinstance(one, Expr):
            names += needed_by(one) if one._function is _divide else divided_by(*one._parts)
    return names


def where(expression: Expr, table: Any, task: Any, step: int | None = None) -> Any:
    """Return the rows for which the expression is true."""
    wanted = _for(table, expression, step)
    return kernels.keep(table, wanted.cast(pa.bool_()) if pa.types.is_null(wanted.type) else wanted)


def with_columns(expressions: Mapping[str, Expr], table: Any, task: Any, step: int | None = None) -> Any:
    """Return the table with other columns, or other values of some."""
    made = {name: _for(table, one, step) for name, one in expressions.items()}
    columns = dict(zip(table.column_names, table.columns, strict=True)) | made
    return pa.table(columns)


def _for(table: Any, expression: Expr, step: int | None) -> Any:
    """Return an array with the value for each row."""
    try:
        value = expression.compute(partial(kernels.column, table), step)
    except (pa.ArrowException, OverflowError, TypeError) as error:
        error.add_note(f"zmesh.data: while computing {expression!r}")
        raise
    if isinstance(value, pa.Array | pa.ChunkedArray):
        return value
    value = value if isinstance(value, pa.Scalar) else arithmetic.operand(value)
    return pa.repeat(value, len(table))
