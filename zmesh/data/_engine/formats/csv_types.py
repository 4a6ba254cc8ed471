"""Converts CSV columns from strings, and finds the types to which they convert without loss.

Each chunk of a column has a set of such types. The column gets the first of `ORDER` that is in all its sets, so the
result does not depend on where files are split, or on the order of the chunks.
"""

import copy
import decimal
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.conversion import arrow_numpy
from zmesh.data._engine.formats.csv_dialect import AMBIGUOUS_NUMBER, Dialect, Options
from zmesh.data._engine.tables.blocks import EXACT_MAX

_TIMESTAMPS = [pa.timestamp(unit, zone) for zone in (None, "UTC") for unit in ("s", "ns", "us")]  # ns end in 2262
_FINE_TIMES = [pa.time64("us"), pa.time64("ns")]
_TEMPORAL = [pa.date32(), pa.time32("s"), *_FINE_TIMES, *_TIMESTAMPS]
_WHOLE_SECONDS = [pa.date32(), pa.time32("s"), pa.timestamp("s"), pa.timestamp("s", "UTC")]
ORDER = [pa.null(), pa.int64(), pa.uint64(), pa.bool_(), *_TEMPORAL, pa.float64(), pa.string()]
_VERBATIM = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())
FLOAT_DIGITS = 17  # the most significant digits needed to print a float64 exactly
PROBE_ROWS = 32  # converted first, as Arrow is slow to reject a whole column
CENTS_MAX = 1e13  # above this, a float64 may lose the two decimals of an amount of money
CODE_ROWS = 256  # rows per chunk that are checked for codes that look like numbers
_OCTET = r"(25[0-5]|2[0-4]\d|1?\d?\d)"
_NUMBER = r"-?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?"
_ADVICE = {  # {pattern of a value: why it stays text, and what to do}
    r"\d{1,2}([./-])\d{1,2}\1(\d\d|\d{4})([ T].*)?|\d{4}([./])\d\d?\4\d\d?( .*)?|\d\d?[- ][A-Za-z]{3}[- ]\d{2,4}"
    r"|[A-Z][a-z]{2,8} \d\d?, \d{4}|\d\d?\.? [A-Z][a-z]{2,8} \d{4}": (
        "dates such as {!r} are not guessed; pass convert_options=pyarrow.csv.ConvertOptions(timestamp_parsers=[...])"
    ),
    r"-?[1-9]\d{0,2}([,.' \xa0\u202f\u2019]\d{3})+([.,]\d+)?": (
        "{!r} may have a thousands separator; pass decimal= to say which mark is the decimal one"
    ),
    r"-?\d+,\d+([eE][-+]?\d+)?": "{!r} may have a decimal comma; pass decimal=','",
    r"[-(]?[$€£] ?-?[\d.,]+\)?|-?[\d.,]+[ \xa0]?[%€$£]|\([\d.,]+\)|[\d.,]+-|\u2212[\d.,]+": (
        "{!r} is a formatted number; convert it in a map"
    ),
}


@dataclass(frozen=True)
class Profile:
    """What inference has learned about a column. Profiles of chunks are combined with `&`.

    Attributes:
        fits: Bit `n` is set if all values convert to `ORDER[n]`.
        example: A value that keeps a column of text from being converted.
        has_values: Some of the values are numbers, dates or the like, so the user may not expect text.
        ambiguous: A number whose decimal mark may be a thousands separator.
        has_decimal_point: Another number has a mark that cannot be one.
    """

    fits: int = (1 << len(ORDER)) - 1
    example: str | None = None
    has_values: bool = False
    ambiguous: str | None = None
    has_decimal_point: bool = False

    def __and__(self, other: "Profile") -> "Profile":
        return Profile(
            self.fits & other.fits,
            self.example or other.example,
            self.has_values or other.has_values,
            self.ambiguous or other.ambiguous,
            self.has_decimal_point or other.has_decimal_point,
        )

    @property
    def type(self) -> Any:
        """The narrowest type that fits."""
        return ORDER[(self.fits & -self.fits).bit_length() - 1]

    def advice(self, *, has_timestamp_parsers: bool) -> str | None:
        """Return why the column stays text, or None if the user would expect that."""
        if self.type != pa.string() or re.fullmatch(r"0\d+", self.example or ""):
            return None
        if self.example is None:
            return "its values are of different types; pass column_types= to choose one" if self.has_values else None
        for pattern, advice in _ADVICE.items():
            if re.fullmatch(pattern, self.example) and not re.fullmatch(r"\d+(\.\d+){3}", self.example):
                if has_timestamp_parsers and "timestamp_parsers" in advice:
                    return f"{self.example!r} is not a valid date in any format of timestamp_parsers"
                return advice.format(self.example)
        if self.has_values or re.fullmatch(rf"\+?{_NUMBER}", self.example):
            return f"{self.example!r} cannot be converted without loss; pass column_types= to choose a type"
        return None


def ambiguous_number(profiles: Sequence[Profile]) -> str | None:
    """Return a number such as 1.500 in these columns of floats, unless another shows that it has a decimal mark."""
    if any(profile.has_decimal_point for profile in profiles):
        return None
    return next((profile.ambiguous for profile in profiles if profile.ambiguous), None)


def _bits(*types: Any) -> int:
    return sum(1 << ORDER.index(kind) for kind in types)


_TEXT, _FLOAT, _BOOL, _UNSIGNED = _bits(pa.string()), _bits(pa.float64()), _bits(pa.bool_()), _bits(pa.uint64())
TEXT = Profile(_TEXT)


class Converter:
    """Converts the string columns of one file."""

    def __init__(self, options: Options, dialect: Dialect) -> None:
        from pyarrow.csv import ConvertOptions

        self._converting = user_options = options.converting
        self._decimal, self._is_decimal_given = dialect.decimal, options.decimal is not None
        self._accepts_both_marks = dialect.delimiter == ";" and options.decimal is None
        self.may_be_ambiguous = dialect.delimiter != "," and options.decimal is None
        self._has_default_nulls = user_options.null_values == ConvertOptions().null_values
        extra = ["\\N", "None", "<NA>"] if self._has_default_nulls else []  # of databases, Python and pandas
        words = [*user_options.null_values, *extra]
        self._nulls = self._nulls_and_nan = arrow_numpy.array(words).cast(pa.string())
        if dialect.has_bare_values and self._has_default_nulls:
            self._nulls = arrow_numpy.array([word for word in words if word != "nan"])
        self._temporal = [kind for kind in _TEMPORAL if dialect.has_bare_values or kind not in _FINE_TIMES]
        self._true = arrow_numpy.array(user_options.true_values).cast(pa.string())
        self._boolean_words = [*user_options.true_values, *user_options.false_values]
        self._booleans = arrow_numpy.array(self._boolean_words).cast(pa.string())

    def profile(self, cells: Any) -> Profile:
        """Return the types to which the cells convert without loss, and whether their decimal mark is certain."""
        profile = self._fitting(cells)
        if profile.type in (pa.int64(), pa.float64()) and self._is_decimal_given:
            numbers = self._values(cells[:CODE_ROWS]).drop_null().to_pylist()
            if numbers and all(re.fullmatch(rf"{_OCTET}(\.{_OCTET}){{3}}", number) for number in numbers):
                return TEXT  # IP addresses
        if profile.type == pa.float64() and self.may_be_ambiguous:
            for sample in (cells[:PROBE_ROWS], cells):
                values = self._values(sample)
                values = values.filter(pc.match_substring(values, self._decimal))
                if pc.match_substring_regex(values, f"^{AMBIGUOUS_NUMBER}$").false_count:
                    return replace(profile, has_decimal_point=True)
            return replace(profile, ambiguous=values[0].as_py() if len(values) else None)
        return profile

    def _fitting(self, cells: Any) -> Profile:
        values = self._values(cells[:PROBE_ROWS])
        candidates = self._candidates(values)
        if len(cells) > PROBE_ROWS and candidates != []:  # most columns of text are recognized by their first value
            values = self._values(cells)
            candidates = candidates or self._candidates(values)
        if candidates is None:
            return Profile()
        fits = _TEXT
        for kind in candidates:
            converted = self._lossless(values, kind)
            if converted is None:
                continue
            fits |= _bits(kind)
            if kind in _WHOLE_SECONDS and not self._converting.timestamp_parsers:
                # A finer unit fits all values if it fits the earliest and the latest.
                rows = [pc.index(converted, bound).as_py() for bound in pc.min_max(converted).values()]
                values = values.take(arrow_numpy.array(rows))
            if kind == pa.int64():
                low, high = (bound.as_py() for bound in pc.min_max(converted).values())
                if max(-low, high) <= EXACT_MAX:  # exact as floats too, so the other conversions need not be tried
                    is_boolean = pa.bool_() in candidates and self._lossless(values, pa.bool_()) is not None
                    is_unsigned = low >= 0 and (not _contains(values, b"-") or self._lossless(values, pa.uint64()))
                    return Profile(fits | _FLOAT | _UNSIGNED * bool(is_unsigned) | _BOOL * is_boolean, None, True)
        return Profile(fits, None, True) if fits != _TEXT else self._text_profile(values.drop_null())

    def _candidates(self, values: Any) -> list[Any] | None:
        """Return the types, other than text, that fit the first value that is not null. None if all are null."""
        values = values.drop_null() if values.null_count else values
        if not len(values):
            return None
        first = values[0].as_py()
        kinds = [pa.bool_()] if first in self._boolean_words else []
        if re.fullmatch(r"0|[1-9][0-9]{0,14}", first) and not self._converting.timestamp_parsers:
            return [pa.int64(), pa.uint64(), *kinds, pa.float64()]
        if self._converting.timestamp_parsers or re.match(r"\d{4}-\d\d-|\d\d:", first):
            kinds += self._temporal
        if re.fullmatch(r"-?\d[\d.,' \xa0\u202f\u2019]*", first):
            kinds = [pa.int64(), pa.uint64(), *kinds]
        if re.fullmatch(r"[-+\d.,' \xa0\u202f\u2019eE]+|[-+]?(?i:inf|infinity|nan)", first):
            kinds.append(pa.float64())
        return [kind for kind in kinds if self._lossless(values[:1], kind) is not None]

    def _text_profile(self, values: Any) -> Profile:
        """Return the profile of values that stay text, with the first inconvertible one as the example."""
        kinds = self._candidates(values)
        if not kinds:
            is_number = pc.match_substring_regex(values[:PROBE_ROWS], r"^-?(0|[1-9]\d*)(\.\d+)?$")
            return Profile(_TEXT, values[0].as_py()[:100], 2 * is_number.true_count > len(is_number))
        while len(values) > 1:
            half = values[: len(values) // 2]
            is_clean = any(self._lossless(half, kind) is not None for kind in kinds)
            values = values[len(half) :] if is_clean else half
        return Profile(_TEXT, values[0].as_py()[:100], has_values=True)

    def inferred(self, cells: Any, kind: Any) -> Any:
        """Return the cells as one of `ORDER`, or None if a value would be lost."""
        if kind == pa.string():
            return cells.dictionary_encode() if self._converting.auto_dict_encode else cells
        values = self._values(cells)
        if values.null_count == len(values):
            return pa.nulls(len(values), kind)
        return None if kind == pa.null() else self._lossless(values, kind)

    def declared(self, cells: Any, kind: Any) -> Any:
        """Convert the cells to a type from `column_types`.

        Raises:
            pyarrow.ArrowInvalid: A value is not of that type.
        """
        if (kind.value_type if pa.types.is_dictionary(kind) else kind) in _VERBATIM:
            return cells.cast(kind)
        values = self._values(cells, holds_nan=pa.types.is_floating(kind))
        if pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind):
            values = self._with_decimal_point(values)
            if pa.types.is_integer(kind) and _contains(values, b"+"):
                values = pc.replace_substring_regex(values, r"^\+(\d)", r"\1")
            numbers = values.cast(kind)
            if pa.types.is_signed_integer(kind) and (_contains(values, b"x") or _contains(values, b"X")):
                hexadecimal = numbers.filter(pc.starts_with(values, "0x", ignore_case=True))
                if (pc.min(hexadecimal).as_py() or 0) < 0:  # Arrow reads the digits as two's complement
                    raise pa.ArrowInvalid(f"a hexadecimal number is out of the range of {kind}")
            return numbers
        return self._parsed_by_arrow(values, kind)

    def _values(self, cells: Any, *, holds_nan: bool = True) -> Any:
        """Return the cells without surrounding blanks, and with null for each spelling of a missing value."""
        data, starts, ends = _spans(cells)
        if self._has_default_nulls and len(data):
            is_empty = starts == ends
            if _is_numeral(cells) or (is_empty | _ends_in_digit(cells)).all():  # no default null marker ends in a digit
                if not is_empty.any():
                    return cells
                if not cells.offset:
                    validity = pa.py_buffer(np.packbits(~is_empty, bitorder="little"))
                    return pa.Array.from_buffers(cells.type, len(cells), [validity, *cells.buffers()[1:]])
        trimmed = pc.ascii_trim(cells, " \t")
        nulls = self._nulls if holds_nan else self._nulls_and_nan
        return pc.if_else(pc.is_in(trimmed, nulls), pa.nulls(1, pa.string())[0], trimmed)

    def _lossless(self, values: Any, kind: Any) -> Any:
        if len(values) > 8 * PROBE_ROWS and self._lossless(values[:PROBE_ROWS], kind) is None:
            return None
        try:
            if kind == pa.bool_():
                if pc.is_in(values, self._booleans).true_count + values.null_count < len(values):
                    return None
                return pc.if_else(values.is_valid(), pc.is_in(values, self._true), pa.nulls(1, kind)[0])
            if kind in _TEMPORAL:
                needs_parser = pa.types.is_time(kind) or (self._converting.timestamp_parsers and kind in _TIMESTAMPS)
                return self._parsed_by_arrow(values, kind) if needs_parser else values.cast(kind)
            values = self._with_decimal_point(values)
            if _has_significant_prefix(values):
                return None
            numbers = values.cast(kind)
        except pa.ArrowInvalid:
            return None
        return numbers if kind != pa.float64() or _floats_are_exact(values, numbers) else None

    def _with_decimal_point(self, values: Any) -> Any:
        """Return numbers in the notation that Arrow reads.

        Raises:
            pyarrow.ArrowInvalid: A mark is not the decimal mark of the file.
        """
        other_mark = "." if self._decimal == "," else ","
        if self._is_decimal_given:
            separators = f"[{other_mark}' \xa0\u202f\u2019]"
            if any(_contains(values, sign) for sign in (other_mark.encode(), b"'", b" ", b"\xa0", b"\xe2")):
                grouped = rf"^[-+]?[1-9]\d{{0,2}}({separators}\d{{3}})+(\{self._decimal}\d*)?$"
                is_grouped = pc.match_substring_regex(values, grouped)
                values = pc.if_else(is_grouped, pc.replace_substring_regex(values, separators, ""), values)
        if _contains(values, other_mark.encode()):
            pattern = (
                f"^{AMBIGUOUS_NUMBER.replace('.,', other_mark)}$" if self._accepts_both_marks else f"[{other_mark}]"
            )
            invalid = values.filter(pc.match_substring_regex(values, pattern))
            if len(invalid):
                raise pa.ArrowInvalid(f"{invalid[0].as_py()!r} is not a number with decimal={self._decimal!r}")
        has_commas = (self._decimal == "," or self._accepts_both_marks) and _contains(values, b",")
        return pc.replace_substring(values, ",", ".") if has_commas else values

    def _parsed_by_arrow(self, values: Any, kind: Any) -> Any:
        """Convert with Arrow's CSV reader, which knows more types and formats than its casts do."""
        from pyarrow import csv

        if not len(values):
            return pa.nulls(0, kind)
        sink = pa.BufferOutputStream()
        csv.write_csv(pa.table({"v": values}), sink, csv.WriteOptions(include_header=False))
        text = sink.getvalue()
        converting = copy.copy(self._converting)
        converting.column_types, converting.include_columns, converting.null_values = {"v": kind}, [], [""]
        reading = csv.ReadOptions(use_threads=False, block_size=text.size + 1, column_names=["v"])
        parsing = csv.ParseOptions(ignore_empty_lines=False, newlines_in_values=True)
        return csv.read_csv(pa.BufferReader(text), reading, parsing, converting)[0].combine_chunks()


def _spans(cells: Any) -> tuple[Any, Any, Any]:
    """Return the bytes of an array of strings, and the offsets at which each begins and ends, without copying."""
    _, offsets, data = cells.buffers()
    bounds = np.frombuffer(offsets, np.int32, len(cells) + 1, 4 * cells.offset) if len(cells) else np.zeros(1, np.int32)
    return np.frombuffer(data or b"", np.uint8), bounds[:-1], bounds[1:]


def lengths(cells: Any) -> Any:
    """Return the number of bytes in each string."""
    _, starts, ends = _spans(cells)
    return ends - starts


def is_blank(cells: Any) -> Any:
    """Return for each string whether it is empty or has only spaces."""
    data, starts, ends = _spans(cells)
    if len(data) and (data.take(starts, mode="clip") == ord(" ")).any():
        return lengths(pc.ascii_trim(cells, " ")) == 0
    return starts == ends


def _contains(cells: Any, byte: bytes) -> bool:
    data, starts, ends = _spans(cells)
    return bool(len(cells) and (data[starts[0] : ends[-1]] == ord(byte)).any())


def _is_numeral(cells: Any) -> bool:
    """Return whether some strings are not empty, and all have only digits and the characters `-./`."""
    data, starts, ends = _spans(cells)
    text = data[starts[0] : ends[-1]] if len(cells) else data[:0]
    return bool(len(text) and text.max() <= ord("9") and text.min() >= ord("-"))


def _ends_in_digit(cells: Any) -> Any:
    """Return for each string that is not empty whether it ends in a digit, and does not begin with a blank."""
    data, starts, ends = _spans(cells)
    return (data.take(ends - 1, mode="clip") - ord("0") < 10) & (data.take(starts, mode="clip") > ord(" "))


def _has_significant_prefix(values: Any) -> bool:
    """Return whether a value begins like a code or a phone number: 007, 0x1A, +49."""
    data, starts, ends = _spans(values)
    if not len(data):
        return False
    first = data.take(starts, mode="clip")
    suspects = np.flatnonzero((first <= ord("0")) & (ends - starts > 1))
    if not len(suspects):
        return False
    starts, ends, first = starts[suspects], ends[suspects], first[suspects]
    if (first == ord("+")).any() and pc.match_substring_regex(values, r"^\+\d+$").true_count:
        return True
    starts = starts + ((first == ord("-")) | (first == ord("+")))
    second = data.take(starts + 1, mode="clip")
    continues = (second - ord("0") < 10) | (second | 0x20 == ord("x"))
    return bool(((data[starts] == ord("0")) & continues & (ends - starts > 1)).any())


def _floats_are_exact(values: Any, numbers: Any) -> bool:
    """Return whether floats preserve all digits. For scientific notation, only the range is checked."""
    size, length = np.abs(arrow_numpy.to_numpy(numbers)), lengths(values)
    is_suspect = (size >= EXACT_MAX) | ((size == 0) & (length > 5)) | ((size >= CENTS_MAX) & (length > 16))
    long = np.flatnonzero(length > FLOAT_DIGITS + 1)
    if len(long):
        data, starts, _ = _spans(values)
        zeros = np.maximum(0, -np.floor(np.log10(np.maximum(size[long], 1e-300))))
        digits = length[long] - 1 - zeros - (data[starts[long]] == ord("-"))
        is_suspect[long[digits > FLOAT_DIGITS]] = True
    if not is_suspect.any():
        return True
    suspects = values.filter(arrow_numpy.array(is_suspect))
    harmless = r"[eE][-+]?0*[12]?\d?\d$|^-?0\.0*$|[nN]"
    return all(map(_is_exact, suspects.filter(pc.invert(pc.match_substring_regex(suspects, harmless))).to_pylist()))


def _is_exact(text: str) -> bool:
    number = float(text)
    if "e" in text.lower():
        return 0 < abs(number) < float("inf") or not re.search(r"[1-9].*[eE]", text)
    written, places = decimal.Decimal(text), len(text.partition(".")[2])
    digits = len(text.lstrip("+-0.").rstrip("0").replace(".", ""))
    is_short = abs(number) < CENTS_MAX and digits <= FLOAT_DIGITS
    return is_short or written in (decimal.Decimal(repr(number)), decimal.Decimal(f"{number:.{places}f}"))
