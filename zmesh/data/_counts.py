"""Validation of the counts and sizes that the public functions take. All errors are ValueErrors."""

from zmesh._base.validation import as_integer


def parse_count(name: str, value: object, minimum: int | None = 1) -> int:
    """Return a count as an int. NumPy integers and whole floats, such as 1e6, are accepted."""
    return as_integer(name, _int_if_integral(value), minimum, allow_bool=True, error=ValueError)


def parse_optional_count(name: str, value: object, minimum: int | None = 1) -> int | None:
    """Return a count as an int, or None for None."""
    return (
        None
        if value is None
        else as_integer(name, _int_if_integral(value), minimum, special={None: ""}, allow_bool=True, error=ValueError)
    )


def parse_num_blocks(value: object) -> int | None:
    """Return `override_num_blocks` as an int, or None for the default, which -1 also selects."""
    count = parse_optional_count("override_num_blocks", value, -1)
    return None if count == -1 else count


def check_number(name: str, value: object) -> None:
    """Raise unless the value is a number. For fractions, and for thresholds that need not be integers."""
    if not hasattr(value, "__float__"):
        raise ValueError(f"{name} must be a number; got {value!r}")


def _int_if_integral(value: object) -> object:
    return int(value) if isinstance(value, float) and value.is_integer() else value
