"""Message declarations: `message` assigns a code to a class, and field annotations define what a node accepts.

    int               from -NUMBER_MAX to NUMBER_MAX
    float             seconds
    bytes, str, bool  any
    dict[...]         any content that msgpack supports
    list[X]           any number of X
    tuple[X, Y]       exactly these two
    X | Y             either
    Annotated[X, y]   bytes: of length y; int: in the range y; otherwise y is a predicate or a stricter type

Any process of the same user can send frames to a node, and no frame may crash the node. `checked`
(zmesh/_wire/codec.py) rejects a malformed message before any handler runs, so a message is never partially applied.
Clients skip this validation: they receive messages only from their own node and their own job, and validation would
slow down every task.
"""

from collections.abc import Callable
from enum import IntEnum
from types import FunctionType, UnionType
from typing import Annotated, Any, Literal, Union, dataclass_transform, get_args, get_origin

from zmesh._base.dataclass import dataclass, fields_of
from zmesh._wire.constraints import UNIT as UNIT
from zmesh._wire.ids import ObjectID, PeerID

Check = Callable[[Any], bool]  # returns whether a value is well formed; never raises

# The upper limit on counts of workers, references and items; low enough that their sums still fit in a message.
COUNT_MAX = 1 << 31
AMOUNT_MAX = 1 << 60  # limits resource amounts and sizes in bytes
# The upper limit on request IDs, epochs and versions; it can be high, because these numbers are never summed.
NUMBER_MAX = 1 << 62
SECONDS_MAX = 1e9

# The (field, validator) pairs of each message class, filled on first use.
_checks: dict[type[Any], list[tuple[str, Check]]] = {}
MESSAGES: dict[int, type[Any]] = {}  # message classes by code, for all messages except gossip


@dataclass_transform()
def message[T](code: int, registry: dict[int, type[Any]] = MESSAGES) -> Callable[[type[T]], type[T]]:
    """Return a decorator that turns a class into a slotted dataclass, and adds it to `registry` under `code`."""

    def declare(cls: type[T]) -> type[T]:
        assert code not in registry, f"{code} is the code of {registry[code].__name__}"
        declared = registry[code] = dataclass(slots=True)(cls)
        declared.CODE = code  # the codec writes this as the first item of the frame
        return declared

    return declare


def validator_for(kind: Any) -> Check:
    """Return the validator for a type annotation, following the table in the module docstring."""
    origin, args = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return _annotated(*args)
    if origin is list:
        is_item = validator_for(args[0])
        # Decoded arrays are tuples, but a field's default value is a list.
        return lambda value: type(value) in (tuple, list) and all(map(is_item, value))
    if origin is tuple:
        return _row([validator_for(arg) for arg in args])
    if origin is Union or origin is UnionType:
        either = [validator_for(arg) for arg in args]
        return lambda value: any(check(value) for check in either)
    if origin is Literal:
        return lambda value: any(type(value) is type(choice) and value == choice for choice in args)
    if kind is Any:
        return lambda value: True
    if kind is None:
        return lambda value: value is None
    if kind is float:
        return lambda value: type(value) in (float, int) and 0 <= value <= SECONDS_MAX  # NaN fails both comparisons
    if kind is int:
        return lambda value: type(value) is int and -NUMBER_MAX <= value <= NUMBER_MAX
    plain = origin or kind
    return lambda value: type(value) is plain


def malformed(message: Any) -> str | None:
    """Return the name of the first field that does not match its annotation, or None if all do."""
    cls = type(message)
    try:
        checks = _checks[cls]
    except KeyError:
        checks = _checks[cls] = [(name, validator_for(kind)) for name, kind, _ in fields_of(cls)]
    for name, check in checks:
        if not check(getattr(message, name)):
            return name
    return None


def _annotated(kind: Any, limit: Any) -> Check:
    if isinstance(limit, FunctionType):
        return limit
    if isinstance(limit, range):
        minimum, maximum = limit[0], limit[-1]
        return lambda value: type(value) is int and minimum <= value <= maximum
    if isinstance(limit, int):
        return lambda value: type(value) is kind and len(value) == limit
    return validator_for(limit)


def _row(checks: list[Check]) -> Check:
    count = len(checks)

    def check(value: Any) -> bool:
        if type(value) is not tuple or len(value) != count:
            return False
        # A plain loop is much faster than all() with a generator, and a message may have thousands of rows.
        for index in range(count):  # noqa: SIM110  # see above
            if not checks[index](value[index]):
                return False
        return True

    return check


# Common field types.

Empty = Literal[b""]
Nothing = tuple[()]
Count = Annotated[int, range(COUNT_MAX + 1)]
Size = Annotated[int, range(AMOUNT_MAX + 1)]  # in bytes
Segment = Annotated[int, range(1 << 64)]  # the ID of a shared-memory segment, chosen by the process that writes it
Location = tuple[Segment, Size, PeerID]  # the location of an object's data: (segment, nbytes, producer)


def is_shape(value: Any) -> bool:
    """Whether the value is a valid mapping of resource names to amounts."""
    return type(value) is dict and all(
        type(name) is str and type(amount) is int and 0 <= amount <= AMOUNT_MAX for name, amount in value.items()
    )


Shape = Annotated[dict[str, int], is_shape]  # amounts of resources by name, in units of 1/10,000: {"CPU": 10000}

Failure = tuple[str, str, dict[str, Any]]  # a system error: (class in zmesh.exceptions, message, attributes)
Outcome = tuple[int, Any]  # (status, value)


class Status(IntEnum):
    """The status of an object, or of a task's result. It determines the form of the value that accompanies it."""

    PENDING = 0  # the value is None
    INLINE = 1  # the value is bytes from _runtime/values/serialization.py
    STORED = 2  # the value is a Location
    FAILED = 3  # the value is the user's exception, serialized
    ERROR = 4  # the value is a Failure
    # The remaining statuses occur only in Done.results; see messages/tasks.py.
    CANCELLED = 5  # the task was interrupted; the value is None
    RETRYABLE = 6  # like FAILED, but the task's options allow a retry
    MANY = 7  # the value contains a ReturnValue for each of several results
    ITEM = 8  # the value is a StreamItem; the task continues
    END = 9  # a stream has finished; the value is its number of items
    LOST = 10  # a LostArgument for each argument that could not be fetched


# The engine uses these aliases, which are plain integers because every task compares and packs them. CPython has a fast
# path for comparing exact integers, and a comparison with an enum member takes up to twice as long. Statuses that are
# decoded from a message are plain integers too, so compare with == rather than `is`. Their order has no meaning.
PENDING, INLINE, STORED, FAILED, ERROR, CANCELLED, RETRYABLE, MANY, ITEM, END, LOST = map(int, Status)
FAILURE_STATUSES = frozenset((FAILED, ERROR))


def by_status(kinds: dict[int, Any]) -> Check:
    """Return a validator for (status, value) pairs, given the value's type for each status."""
    checks = {status: validator_for(kind) for status, kind in kinds.items()}

    def check(value: Any) -> bool:
        if type(value) is not tuple or len(value) != 2:
            return False
        status, content = value
        is_valid = checks.get(status) if type(status) is int else None
        return is_valid is not None and is_valid(content)

    return check


RESOLVED = {INLINE: bytes, STORED: Location, FAILED: bytes, ERROR: Failure}
is_resolved = by_status(RESOLVED)
Resolved = Annotated[Outcome, is_resolved]
ObjectIDs = list[ObjectID]
are_ids = validator_for(ObjectIDs)
