"""Types that describe the decorators to type checkers. This module does not exist at run time.

An ObjectRef is accepted in place of a value among the first positional arguments. The type system cannot express this
for keyword arguments, so there a type checker requires the value.
"""

from collections.abc import Callable, Coroutine
from typing import Any, Generic, ParamSpec, Protocol, TypedDict, TypeVar, overload

from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import ActorClass
from zmesh.remote_function import RemoteFunction

P = ParamSpec("P")
T = TypeVar("T")
C = TypeVar("C")
Value = TypeVar("Value")
Result = TypeVar("Result", covariant=True)

class MapOptions(TypedDict, total=False):
    """The keyword arguments of `map`."""

    chunksize: int | None
    buffersize: int | None
    progress: bool

class Decorator(Protocol):
    """The decorator that `remote` returns when it is called with options."""

    @overload
    def __call__(self, target: type[C], /) -> ActorClass[C]: ...  # type: ignore[overload-overlap]  # a class is callable
    @overload
    def __call__(self, target: Callable[P, T], /) -> RemoteFunction[P, T]: ...

class Method(Generic[P, Result]):
    """A method decorated with `@zmesh.method`: called directly inside the actor, and with `.remote()` elsewhere."""

    def __get__(self, instance: object, owner: Any = None) -> Method[P, Result]: ...
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Result: ...
    def options(self, **given: Any) -> Method[P, Result]: ...
    @overload
    def remote(self: Method[P, Coroutine[Any, Any, Value]], *args: P.args, **kwargs: P.kwargs) -> ObjectRef[Value]: ...
    @overload
    def remote(self, *args: P.args, **kwargs: P.kwargs) -> ObjectRef[Result]: ...
    @overload
    def remote(self, first: ObjectRef[Any], /, *others: Any, **named: Any) -> ObjectRef[Result]: ...
