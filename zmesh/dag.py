"""Graphs of tasks and actor calls that are built with `.bind()` and run with `.execute()`, as in Ray.

Executing a graph submits ordinary tasks and calls. So does a compiled graph, which saves the traversal, and
serializes an input once for all calls that take it.

Example:
    >>> add = zmesh.remote(lambda a, b: a + b)
    >>> with zmesh.dag.InputNode() as number:
    ...     graph = add.bind(add.bind(number, 1), number)
    >>> zmesh.get(graph.execute(10))
    21
"""

import contextlib
import importlib
import itertools
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NoReturn, Self

from zmesh._api.objects import get, put
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.exceptions import ConfigError, SerializationError

__all__ = [
    "ClassMethodNode",
    "ClassNode",
    "CompiledDAG",
    "DAGNode",
    "FunctionNode",
    "InputAttributeNode",
    "InputNode",
    "MultiOutputNode",
]

_Results = Mapping["DAGNode", Any]  # what each node has returned in one execution

_bind_order = itertools.count()


class DAGNode:
    """A step of a graph. Other nodes among its arguments, also in lists, tuples and dicts, stand for their results."""

    def __init__(self, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None) -> None:
        self._args, self._kwargs = tuple(args), dict(kwargs or {})
        self._position = next(_bind_order)
        self._takes_only_nodes = not kwargs and all(isinstance(value, DAGNode) for value in self._args)

    def get_args(self) -> tuple[Any, ...]:
        """Return the positional arguments that were bound."""
        return self._args

    def get_kwargs(self) -> dict[str, Any]:
        """Return the keyword arguments that were bound."""
        return dict(self._kwargs)

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        """Submit this node and all that it depends on, each once, and return its ref or handle. Does not block.

        The arguments are the value of the graph's `InputNode`.
        """
        results: dict[DAGNode, Any] = {}
        given = _Input(args, kwargs)
        stack: list[DAGNode] = [self]
        while stack:  # not recursive, since a chain may be longer than Python's stack
            node = stack[-1]
            if node in results:
                stack.pop()
            elif waiting := [other for other in node._dependencies() if other not in results]:
                stack += reversed(waiting)
            else:
                results[node] = node._run(given, results)
        return results[self]

    def experimental_compile(self, *args: Any, enable_asyncio: bool = False, **kwargs: Any) -> "CompiledDAG":
        """Return this graph with the methods of Ray's compiled graphs. It runs on ordinary tasks and actor calls.

        The arguments configure Ray's channels, and have no effect: nothing limits the size or number of executions,
        and both `execute` and `execute_async` always work.
        """
        return CompiledDAG(self)

    def _dependencies(self) -> list["DAGNode"]:
        return list(_nodes((self._args, self._kwargs)))

    def _run(self, given: "_Input", results: _Results) -> Any:
        raise NotImplementedError

    def _submit(self, target: Any, results: _Results) -> Any:
        if self._takes_only_nodes:
            return target.remote(*map(results.__getitem__, self._args))
        args = [_replaced(value, results) for value in self._args]
        return target.remote(*args, **_replaced(self._kwargs, results)) if self._kwargs else target.remote(*args)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a graph node cannot be pickled: pass it to bind() directly, or in a list, tuple or dict")


def _nodes(value: Any) -> Iterator[DAGNode]:
    if isinstance(value, DAGNode):
        yield value
    elif type(value) in (list, tuple, dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _nodes(item)


def _replaced(value: Any, results: _Results) -> Any:
    if isinstance(value, DAGNode):
        return results[value]
    if type(value) is dict:
        return {key: _replaced(item, results) for key, item in value.items()}
    return type(value)([_replaced(item, results) for item in value]) if type(value) in (list, tuple) else value


class FunctionNode(DAGNode):
    """A call of a remote function, as returned by its `bind`."""

    def __init__(self, target: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        super().__init__(args, kwargs)
        self._target = target

    def _run(self, given: "_Input", results: _Results) -> Any:
        return self._submit(self._target, results)


class ClassNode(DAGNode):
    """An actor, as returned by `bind` of its class. Each execution creates a new one.

    Bind its methods with `node.method.bind(...)`. Their calls run in the order in which they were bound.
    """

    def __init__(self, actor_class: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        super().__init__(args, kwargs)
        self._actor_class = actor_class
        self._last_call: DAGNode = self

    def _run(self, given: "_Input", results: _Results) -> Any:
        return self._submit(self._actor_class, results)

    def __getattr__(self, name: str) -> "_UnboundMethod":
        if name.startswith("__") or not callable(getattr(self._actor_class.__wrapped__, name, None)):
            raise AttributeError(f"actor class {self._actor_class.__name__} has no method {name!r}")
        return _UnboundMethod(self, name, {})


class _UnboundMethod:
    def __init__(self, actor: ClassNode, name: str, options: Mapping[str, Any]) -> None:
        self._actor, self._name, self._options = actor, name, options

    def options(self, **given: Any) -> "_UnboundMethod":
        return _UnboundMethod(self._actor, self._name, {**self._options, **given})

    def bind(self, *args: Any, **kwargs: Any) -> "ClassMethodNode":
        def method_of(results: _Results) -> Any:
            return getattr(results[self._actor], self._name).options(**self._options)

        self._actor._last_call = call = ClassMethodNode(method_of, args, kwargs, [self._actor._last_call])
        call._name = self._name
        return call


class ClassMethodNode(DAGNode):
    """A call of an actor method, as returned by its `bind`."""

    def __init__(
        self,
        method_of: Callable[[_Results], Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        after: Sequence[DAGNode] = (),
    ) -> None:
        super().__init__(args, kwargs)
        self._method_of, self._after = method_of, after
        self._name = "method"
        self._num_returns = 1
        self._kill_actor: Callable[[], None] = lambda: None

    def _dependencies(self) -> list[DAGNode]:
        return [*self._after, *super()._dependencies()]

    def _run(self, given: "_Input", results: _Results) -> Any:
        return self._submit(self._method_of(results), results)

    def __getitem__(self, index: int) -> DAGNode:
        """Return the node of one result of an actor's method that has several. This also lets the node be unpacked."""
        if self._num_returns <= 1:
            raise TypeError(f"cannot unpack {self._name}: that requires an existing actor, and num_returns above 1")
        return _ResultNode((self, range(self._num_returns)[index]))


class _ResultNode(DAGNode):
    """One of several results of a call."""

    def _run(self, given: "_Input", results: _Results) -> Any:
        call, index = self._args
        return results[call][index]


class _Input:
    """The arguments of `execute`."""

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_compiled: bool = False) -> None:
        self.args, self.kwargs, self.is_compiled = args, kwargs, is_compiled
        self.is_single = len(args) == 1 and not kwargs


class InputNode(DAGNode):
    """The argument of `execute`. `node[key]` and `node.name` select a part of it, or one of several arguments."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def __getitem__(self, key: int | str) -> "InputAttributeNode":
        return InputAttributeNode(key, is_attribute=False)

    def __getattr__(self, name: str) -> "InputAttributeNode":
        if name.startswith("__"):
            raise AttributeError(name)
        return InputAttributeNode(name, is_attribute=True)

    def __iter__(self) -> NoReturn:
        raise TypeError("an InputNode cannot be unpacked: select its parts with node[0], node[1] and so on")

    def _run(self, given: _Input, results: _Results) -> Any:
        if not given.is_single:
            raise TypeError("execute() takes one positional argument, because the graph uses its input as a whole")
        return given.args[0]


class InputAttributeNode(DAGNode):
    """A part of the input of a graph."""

    def __init__(self, key: Any, *, is_attribute: bool) -> None:
        super().__init__()
        self._key, self._is_attribute = key, is_attribute

    def _run(self, given: _Input, results: _Results) -> Any:
        if given.is_single and not (given.is_compiled and isinstance(self._key, int)):
            return getattr(given.args[0], self._key) if self._is_attribute else given.args[0][self._key]
        return given.args[self._key] if isinstance(self._key, int) else given.kwargs[self._key]


class MultiOutputNode(DAGNode):
    """The end of a graph with several results: `MultiOutputNode([a, b]).execute()` returns a list of refs."""

    def _run(self, given: _Input, results: _Results) -> Any:
        return list(_replaced(self._args, results))


class _CompiledRef(ObjectRef[Any]):
    __slots__ = ()

    def get(self, timeout: float | None = None) -> Any:
        """Return the value. A timeout of None or -1 waits indefinitely."""
        return get(self, timeout=None if timeout == -1 else timeout)


class CompiledDAG:
    """The result of `experimental_compile`. Its actors remain available for other calls.

    As in Ray, an actor runs its calls in the order in which they were bound, and `node[0]` of the `InputNode` is the
    first argument of `execute`, even if it is the only one.
    """

    def __init__(self, output: DAGNode) -> None:
        nodes, stack = {output}, [output]
        while stack:
            new = set(stack.pop()._dependencies()) - nodes
            nodes |= new
            stack += new
        self._nodes = sorted(nodes, key=lambda node: node._position)  # a node is created after its dependencies
        self._shared = _shared_inputs(self._nodes)
        self._id = uuid.uuid4().hex

    @property
    def is_teardown(self) -> bool:
        """Whether `teardown` has been called."""
        return not self._nodes

    def get_id(self) -> str:
        """Return a unique ID of this graph."""
        return self._id

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        """Submit the graph, and return its ref or list of refs, which also have the method `get(timeout=None)`.

        Raises:
            ConfigError: The graph was torn down.
        """
        nodes, given = self._nodes, _Input(args, kwargs, is_compiled=True)
        if not nodes:
            raise ConfigError("this graph was torn down: call experimental_compile() again")
        results: dict[DAGNode, Any] = {}
        for node in nodes:
            result = results[node] = node._run(given, results)
            if node in self._shared and not isinstance(result, (ObjectRef, int, float)):
                with contextlib.suppress(SerializationError):  # the first call raises it, and names the argument
                    results[node] = put(result)
        for ref in result if type(result) is list else (result,):
            if type(ref) is ObjectRef:
                ref.__class__ = _CompiledRef
        return result

    async def execute_async(self, *args: Any, **kwargs: Any) -> Any:
        """Do what `execute` does. Await the returned refs for their values."""
        return self.execute(*args, **kwargs)

    def visualize(
        self,
        filename: str = "compiled_graph",
        format: str = "png",  # noqa: A002  # the name in Ray
        view: bool = False,
        channel_details: bool = False,
    ) -> str:
        """Draw the graph with the `graphviz` package and return the DOT source, or list its edges for format="ascii".

        `channel_details` has no effect, since there are no channels.
        """
        labels = {node: f"{number} {_label(node)}" for number, node in enumerate(self._nodes)}
        edges = [(labels[source], labels[node]) for node in self._nodes for source in node._dependencies()]
        if format == "ascii":
            text = "\n".join(map(" -> ".join, edges))
            if view:
                print(text)
            return text
        drawing = importlib.import_module("graphviz").Digraph(format=format)
        drawing.edges(edges)
        drawing.render(filename, view=view)
        return str(drawing.source)

    def teardown(self, kill_actors: bool = False) -> None:
        """Release the graph's actors and arguments. Submitted calls still run, unless the actors are killed."""
        nodes, self._nodes = self._nodes, []
        for node in nodes:
            if kill_actors and isinstance(node, ClassMethodNode):
                node._kill_actor()


def _shared_inputs(nodes: Sequence[DAGNode]) -> set[DAGNode]:
    """Return the inputs that several calls take, and only as top-level arguments, where a ref stands for its value."""
    uses = Counter(source for node in nodes for source in node._dependencies())
    calls = [node for node in nodes if isinstance(node, FunctionNode | ClassMethodNode)]
    arguments = [value for call in calls for value in (*call._args, *call._kwargs.values())]
    top_level = Counter(value for value in arguments if isinstance(value, InputNode | InputAttributeNode))
    return {node for node, count in top_level.items() if count == uses[node] > 1}


def _label(node: DAGNode) -> str:
    if isinstance(node, ClassMethodNode):
        return node._name
    return getattr(node._target, "__name__", "task") if isinstance(node, FunctionNode) else type(node).__name__
