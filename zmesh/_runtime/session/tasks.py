"""Registers functions and submits tasks. A function is pickled once for all its calls."""

import contextlib
import sys
import threading
import weakref
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from time import monotonic
from typing import TYPE_CHECKING, Any

from zmesh._core.records import Entry, Inputs, Spec, StoredBlob
from zmesh._runtime.session.function_cache import FunctionCache, PickledFunction
from zmesh._runtime.session.object_ref import ANY_CLASS, ObjectRef, handles_of
from zmesh._runtime.session.settings import Settings
from zmesh._runtime.share.worker import shared
from zmesh._runtime.values import arguments as calls
from zmesh._runtime.values import change_detection
from zmesh._runtime.values.serialization import Packed
from zmesh._runtime.values.state import ClassVersions
from zmesh._wire.specs import SpecOptions
from zmesh.exceptions import LocalProtocolError, StoreFullError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface

# The LRU cache of task specs holds at most RECENT_MAX specs. RECENT_BYTES_MAX limits the total size of their pickled
# functions. The cache keeps a spec alive after its RemoteFunction is garbage collected, so that
# `f.options(...).remote()` does not resend `f` each time.
RECENT_MAX, RECENT_BYTES_MAX = 256, 16 << 20
# A module that submits its own task on import would recurse forever. Such a submission is rejected once tasks are
# nested this deeply.
IMPORT_DEPTH_MAX = 8
SENT_BYTES_MAX = 64 * 1024  # a larger function is fetched once by each host, instead of being sent to each worker


class Tasks:
    """The functions and tasks of one session. Thread-safe."""

    def __init__(self, session: "SessionInterface") -> None:
        self._session = session
        self._core, self._reactor = session.core, session.reactor
        self._specs: weakref.WeakValueDictionary[Any, Spec] = weakref.WeakValueDictionary()  # by digest and options
        # The most recently registered task specs, oldest first. The key is the spec's index, or (index of the base,
        # name) for a renamed spec.
        self._recent: OrderedDict[Hashable, Spec] = OrderedDict()
        self._recent_bytes = 0
        self._stored_blobs: weakref.WeakValueDictionary[bytes, StoredBlob] = weakref.WeakValueDictionary()  # by digest
        # What the refs of each spec's `held` objects have recorded; see class_updates.py.
        self._held_classes: weakref.WeakKeyDictionary[Spec, list[ClassVersions]] = weakref.WeakKeyDictionary()
        self._with_code: weakref.WeakKeyDictionary[Spec, Spec] = weakref.WeakKeyDictionary()  # see `with_current_code`
        # Whether a function or class of the user has been registered. Those of zmesh._jobs do not count.
        self.has_user_code = False

    def register(
        self,
        function: Any,
        name: str,
        shape: dict[str, int],
        num_returns: int,
        settings: Settings,
        key: Any,
        previous: change_detection.CapturedGlobals | None = None,
        cache: FunctionCache | None = None,
    ) -> tuple[Spec, change_detection.CapturedGlobals | None]:
        """Register a function with its options.

        Args:
            previous: the captured globals from the function's last registration.
            cache: the function's pickle cache, shared by all of its `.options()` variants.

        Returns:
            The function's task spec and captured globals. Equal functions with equal options share one spec.

        Raises:
            SerializationError: the function captures something that cannot be pickled.
        """
        session, environments = self._session, self._session.environments
        # Check before taking the lock: a forked child may have inherited the lock in its locked state.
        session.check_open()
        self._check_function(function, settings.options)
        pickled = (cache or FunctionCache()).pickle(function, settings.retry_classes, name, previous)
        captured = pickled.captured
        if captured.classes:
            # An actor's own class is captured once, and its instance stays in the actor.
            of_actor = function[0].__mro__ if isinstance(function, tuple) else ()
            others = [cls for cls in captured.classes if cls not in of_actor]
            captured.class_versions = session.values.classes.sent.current(others)
        held = [ref._entry for ref in captured.refs]
        if held:
            session.promote(held)
        context = environments.task_context()
        spec_key = (pickled.digest, key, session.job, repr(context))
        with self._reactor.lock:
            spec = self._specs.get(spec_key)  # the local variable keeps the spec alive in the weak dictionary
        # Zip the driver's source files only for a new task spec, because even listing them takes milliseconds.
        if spec is None:
            self._attach_program(settings.options, context)
        stored_blob = None if spec is not None and spec.stored_blob else self._store_if_large(pickled)
        with self._reactor.lock:
            # Workers fetch tasks by connecting to the process that submitted them, so start accepting connections. This
            # is delayed until now because many workers never submit a task.
            self._reactor.sockets.listen()
            spec = self._specs.get(spec_key)
            if spec is None:
                spec = self._specs[spec_key] = self._core.new_spec(
                    session.job,
                    name,
                    shape,
                    num_returns=num_returns,
                    digest=pickled.digest,
                    call_site=calls.call_site(),
                    blob=pickled.blob,
                    **settings.of_spec(),
                )
                spec.join(pickled.siblings)
            spec.held, spec.stored_blob = tuple(held), spec.stored_blob or stored_blob
            if held:
                self._held_classes[spec] = [ref._classes if isinstance(ref, ObjectRef) else {} for ref in captured.refs]
            spec.defined = captured.defined
            spec.modules = pickled.modules
            self._mark_recent(spec.index, spec)
        return spec, captured

    def _check_function(self, function: Any, options: SpecOptions) -> None:
        """Refuse a function that workers submit endlessly as they import it, and note whether it is the user's."""
        is_named_actor = "actor" in options and options["actor"]["name"]
        if self._session.depth >= IMPORT_DEPTH_MAX and not is_named_actor:
            _refuse_endless_import(function[0] if isinstance(function, tuple) else function)
        if not self.has_user_code and function is not None:
            code = function[0] if isinstance(function, tuple) else function
            self.has_user_code = not str(getattr(code, "__module__", "")).startswith("zmesh._jobs.")

    def _attach_program(self, options: SpecOptions, context: dict[str, Any] | None) -> None:
        """Add the driver's code and context to the options of a new spec."""
        options.update(self._session.environments.program_package())
        if context is not None:
            options["place"] = context

    def with_current_code(self, base: Spec) -> Spec:
        """Return the spec for a new actor of a class: a copy, if the program's modules have changed."""
        if "code" not in base.options:
            return base
        self._session.check_open()
        spec, sent = self._with_code.get(base, base), self._session.environments.program_package()
        if "code" in sent and sent["code"] != spec.options["code"]:
            names = ("num_returns", "digest", "blob", "max_retries", "priority", "held", "fallbacks", "call_site")
            fields = {name: getattr(base, name) for name in names}
            with self._reactor.lock:
                spec = self._core.new_spec(base.job, base.name, base.shape, options=base.options | sent, **fields)
                spec.stored_blob, spec.defined, spec.modules = base.stored_blob, base.defined, base.modules
                if base.siblings is not None:
                    spec.join(base.siblings)
                self._with_code[base] = spec
        if spec is not base:
            spec.held, self._held_classes[spec] = base.held, self._held_classes.get(base, [])
        return spec

    def _store_if_large(self, pickled: PickledFunction) -> StoredBlob | None:
        """Put a large function into the object store if other hosts may need it, and there is space."""
        if len(pickled.blob) <= SENT_BYTES_MAX or len(self._core.victim.totals) < 2:
            return None
        stored = self._stored_blobs.get(pickled.digest)
        if stored is None:
            with contextlib.suppress(StoreFullError):
                ref = self._session.values.store_packed(Packed([pickled.blob], [], [], len(pickled.blob)))
                stored = self._stored_blobs[pickled.digest] = StoredBlob(ref.binary(), ref._entry.value, ref)
        return stored

    def has_current_context(self, spec: Spec) -> bool:
        """Return whether a task spec's job, directory and environment are still the defaults for new tasks."""
        environments = self._session.environments
        return (
            spec.job == self._session.job
            and spec.options.get("place") == environments.task_context()
            and spec.options.get("env") == environments.of_task(None)
        )

    def renamed(self, base: Spec, name: str) -> Spec:
        """Return a copy of the task spec `base` with a new name. Workers receive the function once for all names."""
        self._session.check_open()
        with self._reactor.lock:
            key = base.index, name
            spec = self._recent.get(key) or self._core.rename_spec(base, name, calls.call_site(skipped=3))
            spec.held, spec.defined = base.held, base.defined
            self._mark_recent(key, spec)
        return spec

    def _mark_recent(self, key: Hashable, spec: Spec) -> None:
        """Mark a task spec as most recently used, and evict the oldest if the cache is full. Requires the lock."""
        recent = self._recent
        if key in recent:
            recent.move_to_end(key)
            return
        recent[key] = spec
        self._recent_bytes += len(spec.blob)
        while len(recent) > RECENT_MAX or (self._recent_bytes > RECENT_BYTES_MAX and len(recent) > 1):
            _, oldest = recent.popitem(last=False)
            self._recent_bytes -= len(oldest.blob)

    def captured(self, spec: Spec) -> list[ObjectRef[Any]]:
        """Return new refs to the objects that a function captured, so that the caller can keep the objects alive."""
        if not spec.held:
            return []
        refs = self.refs_of(spec.held)
        for ref, classes in zip(refs, self._held_classes.get(spec, ()), strict=False):
            ref._classes = classes
        return refs

    def refs_of(self, entries: Sequence[Entry]) -> list[ObjectRef[Any]]:
        """Return a new ObjectRef for each object table entry."""
        with self._reactor.lock:
            for entry in entries:
                entry.refs += 1
            return [ObjectRef(entry, self._session) for entry in entries]

    def submit(
        self,
        spec: Spec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        captured: change_detection.CapturedGlobals | None = None,
    ) -> Any:
        """Submit one call, and return a ref, refs or a generator for its results: see `handles_of`. Does not block.

        Raises:
            SerializationError: an argument cannot be pickled.
            StoreFullError: large arguments do not fit into the object store.
        """
        session, reactor, core = self._session, self._reactor, self._core
        if shared.is_mounted:
            shared.before_submission()
        payload: Any = None if kwargs or spec.held else calls.pack_plain(args)
        inputs = None
        versions = captured.class_versions if captured else ANY_CLASS
        if payload is None:
            versions = versions.copy()
            payload, inputs = session.values.pack_call(spec, args, kwargs, versions, captured.refs if captured else ())
        if spec.held:
            inputs = with_captured(spec, inputs)
        lock = reactor.lock
        with lock.raw:
            try:
                lock.holder = threading.get_ident()
                now = monotonic()
                task = core.submission.submit(spec, payload, inputs, session.depth, now)
                # Create the refs under the lock, which defers signals. An exception between submitting
                # the task and creating its refs would leave results that are never freed.
                handles = ObjectRef(task, session) if spec.num_returns == 1 else handles_of(task, session)
                if task.spec.result_bytes:
                    task.need_share().call_site = calls.call_site()
                if now - reactor.last_pump > reactor.poll_interval_s:
                    reactor.pump_between_calls(now)
                elif core.effects or (core.timers.soonest_s <= now and reactor.has_sleeper):
                    reactor.send_out(now)  # also wakes the polling thread, so that it sees any new timer
            finally:
                lock.holder = 0
        if reactor.deferred:
            reactor.run_deferred()
        if type(handles) is list:
            for handle in handles:
                handle._classes = versions
        elif handles is not None:
            handles._classes = versions
        return handles


def _refuse_endless_import(function: Any) -> None:
    module = sys.modules.get(getattr(function, "__module__", ""))
    if module is not None and getattr(module.__spec__, "_initializing", False):
        raise LocalProtocolError(
            f"module {module.__name__} submits its own task or actor when it is imported. A worker imports the module "
            "to run that, and would submit another, endlessly. Move the call into a function, or under "
            '`if __name__ == "__main__":`'
        )


def with_captured(spec: Spec, inputs: Inputs | None) -> Inputs:
    """Add the ObjectRefs that a function captured to a task's inputs, to keep them alive until the task finishes."""
    if inputs is None:
        return Inputs(held=list(spec.held))
    inputs.held = [*spec.held, *inputs.held]
    return inputs
