"""How messages are declared: `message` gives a class its code; the type of a field says what a node accepts in it.

    int               up to NUMBER_MAX, on either side of 0
    float             seconds
    bytes, str, bool  any
    dict[...]         anything that msgpack knows
    list[X]           any number of X
    tuple[X, Y]       just these two
    X | Y             either
    Annotated[X, y]   bytes: of length y; int: in the range y; else y is the function that tells, or the stricter type

A node takes frames of any process of its user, and must outlive all of them: `checked` (zmesh/_wire/codec.py) refuses
what does not fit before a core sees it, so nothing is ever half applied. Clients do not check: they hear only of
their own node and of processes of their own program, and a check would slow down each task.
"""

from collections.abc import Callable
from types import FunctionType, UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, dataclass_transform, get_args, get_origin

from zmesh._base.dataclass import dataclass, fields_of
from zmesh._wire.constraints import UNIT as UNIT
from zmesh._wire.ids import ObjectID, PeerID

Check = Callable[[Any], bool]  # says whether a value is well made; never raises
T = TypeVar("T")

COUNT_MAX = 1 << 31  # of workers, holds, items: sums of them are numbers that a message can carry
AMOUNT_MAX = 1 << 60  # of a resource, and of bytes
NUMBER_MAX = 1 << 62  # of requests, epochs, versions: they are compared and repeated, and one is added at most
SECONDS_MAX = 1e9

_checks: dict[type[Any], list[tuple[str, Check]]] = {}  # {class: [(field, its check)]}, of those checked so far
MESSAGES: dict[int, type[Any]] = {}  # {code: class}: between a node and its clients, between these, between nodes


@dataclass_transform()
def message(code: int, words: dict[int, type[Any]] = MESSAGES) -> Callable[[type[T]], type[T]]:
    """Return a decorator that makes a class a dataclass with slots, and the message of that CODE in `words`."""

    def declare(cls: type[T]) -> type[T]:
        assert code not in words, f"{code} is the code of {words[code].__name__}"
        made = words[code] = dataclass(slots=True)(cls)
        made.CODE = code  # for the codec
        return made

    return declare


def check_of(kind: Any) -> Check:
    """Return what checks a value of that type, as the table above says."""
    origin, args = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return _annotated(*args)
    if origin is list:
        one = check_of(args[0])
        return lambda value: type(value) in (tuple, list) and all(map(one, value))  # a default is a list
    if origin is tuple:
        return _row([check_of(arg) for arg in args])
    if origin is Union or origin is UnionType:
        either = [check_of(arg) for arg in args]
        return lambda value: any(check(value) for check in either)
    if origin is Literal:
        return lambda value: any(type(value) is type(one) and value == one for one in args)
    if kind is Any:
        return lambda value: True
    if kind is None:
        return lambda value: value is None
    if kind is float:
        return lambda value: type(value) in (float, int) and 0 <= value <= SECONDS_MAX  # which no NaN is
    if kind is int:
        return lambda value: type(value) is int and -NUMBER_MAX <= value <= NUMBER_MAX
    plain = origin or kind
    return lambda value: type(value) is plain


def malformed(message: Any) -> str:
    """Return the name of the first field that does not hold what its type says, or "" if all do."""
    cls = type(message)
    try:
        checks = _checks[cls]
    except KeyError:
        checks = _checks[cls] = [(name, check_of(kind)) for name, kind, _ in fields_of(cls)]
    for name, check in checks:
        if not check(getattr(message, name)):
            return name
    return ""


def _annotated(kind: Any, limit: Any) -> Check:
    if isinstance(limit, FunctionType):
        return limit
    if isinstance(limit, range):
        least, most = limit[0], limit[-1]
        return lambda value: type(value) is int and least <= value <= most
    if isinstance(limit, int):
        return lambda value: type(value) is kind and len(value) == limit
    return check_of(limit)


def _row(checks: list[Check]) -> Check:
    count = len(checks)

    def check(value: Any) -> bool:
        if type(value) is not tuple or len(value) != count:
            return False
        # Thousands of rows may come, and a generator takes three times as long.
        for at in range(count):  # noqa: SIM110  # see above
            if not checks[at](value[at]):
                return False
        return True

    return check


# What fields are made of.

Empty = Literal[b""]
Nothing = tuple[()]
Count = Annotated[int, range(COUNT_MAX + 1)]
Size = Annotated[int, range(AMOUNT_MAX + 1)]  # in bytes
Segment = Annotated[int, range(1 << 64)]  # the number of a segment of shared memory; its producer chose it
Place = tuple[Segment, Size, PeerID]  # where bytes lie: (segment, nbytes, producer)


def is_shape(value: Any) -> bool:
    """Whether that may be amounts of resources."""
    return type(value) is dict and all(
        type(name) is str and type(amount) is int and 0 <= amount <= AMOUNT_MAX for name, amount in value.items()
    )


Shape = Annotated[dict[str, int], is_shape]  # amounts of resources by name, in units of 1/10,000: {"CPU": 10000}

# The status of a value says what the value is. PENDING: None. INLINE: bytes, as _runtime/values/serialization.py packs
# them. STORED: its place. FAILED: the user's exception, packed. ERROR: (class in zmesh.exceptions, text, attributes).
PENDING, INLINE, STORED, FAILED, ERROR = 0, 1, 2, 3, 4


def by_status(kinds: dict[int, Any]) -> Check:
    """Return what checks a pair of a status and the value that goes with it."""
    checks = {status: check_of(kind) for status, kind in kinds.items()}

    def check(value: Any) -> bool:
        if type(value) is not tuple or len(value) != 2 or type(value[0]) is not int:
            return False
        one = checks.get(value[0])
        return one is not None and one(value[1])

    return check


RESOLVED = {INLINE: bytes, STORED: Place, FAILED: bytes, ERROR: tuple[str, str, dict[str, Any]]}
is_resolved = by_status(RESOLVED)
Resolved = Annotated[tuple[int, Any], is_resolved]
ObjectIDs = list[ObjectID]
are_ids = check_of(ObjectIDs)
