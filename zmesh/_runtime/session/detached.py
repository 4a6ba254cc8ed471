"""Detached actors. A hidden actor of the program makes and owns them, and its process outlives the program.

    program --make--> owner       with the first, the owner's process becomes a program of its own: Outlive
                      owner --creation task--> the detached actor, as any program makes one that has a name

So restarts, names and deaths of detached actors work as for all others. The owner runs no code of the user: it passes
on the packed class and arguments. It ends when its program and the last of its actors have ended.
"""

import threading
from typing import TYPE_CHECKING, Any

from zmesh import _system
from zmesh._core.effects import Send, Warn
from zmesh._core.records import Entry, Handle, Inputs, Spec
from zmesh._options.environments import packages_in
from zmesh._options.limits import STREAMING
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values import serialization
from zmesh._runtime.values.errors import build_error
from zmesh._wire.constraints import ENVIRONMENT, NODE
from zmesh._wire.messages import PENDING
from zmesh._wire.messages.actors import NAME_FIND, Outlive
from zmesh.exceptions import MeshError, SerializationError

if TYPE_CHECKING:
    from zmesh._runtime.session.session import Session

NAME = "DetachedActors"  # name of the owner in errors and in the status
ARGUMENTS_BYTES_MAX = 32 * 1024  # sum of the arguments of an actor; larger ones become objects of their own


class Owner:
    """Makes and owns detached actors, in a process of its own."""

    def __init__(self) -> None:
        # If memory runs out, the kernel kills workers first. Killing this one frees little and ends all its actors.
        _system.set_oom_score(0)

    def make(self, order: dict[str, Any], deps: list[ObjectRef[Any]], held: list[ObjectRef[Any]]) -> Any:
        """Make an actor, or find the one that has its name. Waits until the name is registered.

        Args:
            order: see Detached.create.
            deps: the arguments that are refs.
            held: the refs inside arguments, and those to which the class refers.

        Returns:
            (handle of the actor that has the name, its packed description, whether it was made).
        """
        from zmesh._runtime.session.session import current

        session = current()
        core, actors = session.core, session.actors
        if session.job != core.me:
            session.join(core.me, None)
            with session.reactor.turn():
                core.effects.append(Send(core.node, Outlive()))
                core.tasks.unseen.tell_at_once()
        name = order["called"][1]
        there = [ref for ref, known in zip(deps, order["there"], strict=True) if known]
        self._bring(session, there, name)
        packages = [actors.claim(package[1]) for package in packages_in(order["spec"]["options"])]
        held += [ObjectRef(package, session) for package in packages if package is not None]
        inputs = Inputs([ref._entry for ref in deps], [ref._entry for ref in held])
        with session.reactor.lock:
            spec = core.new_spec(core.me, num_returns=STREAMING, **order["spec"])
            spec.modules = order["modules"]
            handle = core.submission.new_actor(spec, order["args"], inputs, 0, name=spec.name, ordered=order["ordered"])
        entry, description, made = actors.start_named(handle, order["called"], order["description"])
        if made:
            with session.reactor.turn():
                core.actors.keep(handle)
        if made and len(there) < len(deps):
            late = [ref for ref in deps if ref not in there]
            threading.Thread(target=self._bring_late, args=(session, late, name), daemon=True).start()
        return ObjectRef(entry, session), description, made

    @staticmethod
    def _bring(session: "Session", refs: list[ObjectRef[Any]], name: str) -> None:
        """Copy arguments to this host and keep them as long as the actor may need them, since other hosts may die."""
        entries = [ref._entry for ref in refs]
        session.wait(entries, len(entries), None)
        session.values.localize(entries)
        with session.reactor.lock:
            failures = [failure for entry in entries if (failure := session.core.places.stay(entry)) is not None]
        for kind, text, attributes in failures:
            raise build_error((kind, f"the detached actor {name!r} cannot be created: {text}", attributes))

    def _bring_late(self, session: "Session", refs: list[ObjectRef[Any]], name: str) -> None:
        """Do the same later for arguments whose tasks were unfinished when the actor was made."""
        try:
            self._bring(session, refs, name)
        except MeshError as error:
            text = (
                f"an argument of the detached actor {name!r} cannot be copied to this host, so the actor cannot be "
                f"restarted if the host of the argument dies: {error}"
            )
            with session.reactor.turn():
                session.core.effects.append(Warn(text))


class Detached:
    """Makes detached actors for one process, through their owner. Any thread."""

    def __init__(self, session: "Session") -> None:
        self._session = session
        self._lock = threading.Lock()
        self._owner: Handle | None = None

    def create(
        self,
        spec: Spec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        called: tuple[str, str],
        description: bytes,
        *,
        ordered: bool,
        here: bool,
    ) -> tuple[Entry, bytes, bool]:
        """Do what Actors.create_named does. The description is packed, as is the one returned."""
        session = self._session
        session.groups.warn_if_private()
        tries = 0
        while taken := session.actors.ask_name(NAME_FIND, *called):
            found = session.actors.claim(taken[2])
            if found is not None:
                return found, taken[3], False
            session.actors.await_name(called[1], tries)
            tries += 1
        payload, inputs = session.actors.pack(spec, *self._lighten(args, kwargs))
        inputs = inputs or Inputs()
        shape, fallbacks = spec.shape, spec.fallbacks
        if here:  # so that only the death of this node ends it; other nodes are fallbacks if this one lacks resources
            shape, fallbacks = shape | self._here, [shape, *fallbacks]
        told = {name: getattr(spec, name) for name in ("name", "options", "digest", "blob", "max_retries", "priority")}
        order = {
            "spec": told | {"shape": shape, "fallbacks": fallbacks},
            "modules": spec.modules,
            "args": payload,
            "called": called,
            "description": description,
            "ordered": ordered,
            "there": [entry.status != PENDING for entry in inputs.deps],
        }
        call = (order, session.tasks.refs_of(inputs.deps), session.tasks.refs_of(inputs.held))
        options = {"options": {"method": "make"}, "max_retries": -1, "retry_classes": ()}
        method, _ = session.tasks.register(None, f"{NAME}.make", {}, 1, options, "make")
        answer = session.actors.call(self._found(), NAME, method, call, {}, ordered=True, pending_max=0)
        ref, known, made = session.get([answer._entry], None)[0]
        with session.reactor.turn():
            ref._entry.refs += 1
            session.core.actors.found(session.object_id(ref._entry))
        return ref._entry, known, made

    @property
    def _here(self) -> dict[str, int]:
        return {f"{NODE}{self._session.groups.lasting_node().hex()}": 1}

    def _found(self) -> Handle:
        """Return the owner. It is made for the first actor, and again if it died."""
        with self._lock:
            if self._owner is None or self._owner.actor.failure is not None:
                shape = self._here | {f"{ENVIRONMENT}{NAME}": 1}  # a new process that has run no task of the program
                plan = {"places": {"": 1}, "async": False, "lent": {}, "name": ""}
                options = {"options": {"max_calls": 1, "actor": plan}, "max_retries": -1, "retry_classes": ()}
                spec, _ = self._session.tasks.register((Owner, None, None), NAME, shape, STREAMING, options, NAME)
                self._owner = self._session.actors.create(spec, (), {}, name=NAME, ordered=True)
            return self._owner

    def _lighten(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Replace large arguments by refs, so that all of them fit into a message."""
        limit = ARGUMENTS_BYTES_MAX // max(1, len(args) + len(kwargs))

        def light(value: Any) -> Any:
            try:
                small = isinstance(value, ObjectRef) or serialization.pack(value, "an argument").nbytes <= limit
            except SerializationError:
                return value  # packing the whole call raises a better error
            return value if small else self._session.values.put(value)

        return tuple(map(light, args)), {name: light(value) for name, value in kwargs.items()}
