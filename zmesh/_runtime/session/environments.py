"""Runtime environments of a session: packs their directories and shares them with workers.

A directory is packed again only if its files have changed. Identical content is stored once, as a single object. The
driver keeps that object until exit, because workers that start later need it too.
"""

import json
import os
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from zmesh import _system
from zmesh._base import hidden_paths
from zmesh._core.effects import Send
from zmesh._runtime.program import ray_mode
from zmesh._runtime.program.files import program_context
from zmesh._runtime.program.state import library_variables, logging_state
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.values import change_detection, host_paths, importability
from zmesh._wire.messages import FilesRequest
from zmesh._wire.specs import SpecOptions
from zmesh.exceptions import RuntimeEnvError

if TYPE_CHECKING:
    from zmesh._options.archives import File
    from zmesh._options.environments import Package
    from zmesh._runtime.files.driver import DriverFiles
    from zmesh._runtime.session.interface import SessionInterface
    from zmesh._runtime.share.settings import Share

# Prevents two threads from storing the same zip package, as one copy would be freed while tasks still need it.
_packing = threading.Lock()


class Environments:
    """The runtime environments of one session. Thread-safe.

    Args:
        began: the driver's initial directory, arguments and environment variables. Empty in a worker.
        remote_workers: whether workers on other hosts may run tasks of this job.
    """

    def __init__(self, session: "SessionInterface", began: Mapping[str, Any], *, remote_workers: bool) -> None:
        self._session = session
        self.began = began
        self._remote_workers = remote_workers
        self.job_config: dict[str, Any] = {}  # in a worker: the settings inherited from its driver
        # This process's runtime_env as users see it. The mapping is replaced, never modified in place.
        self.here: Mapping[str, Any] = {}
        self._for_workers: Any = None  # the same runtime_env in wire format; see `envs.describe`
        self._program: SpecOptions = {}  # in a worker: the driver's `program_package()`
        self._sends_program = True
        self.share: Share | None = None  # in a driver
        self._shared_excludes: dict[str, Sequence[str]] = {}  # the `excludes` of each `working_dir` that is shared
        self._inherited_context: Any = None  # in a worker: the driver's `task_context()` for the running task
        # In a driver: the last result of `_state()`, and what `task_context()` returned for it. The context is
        # recomputed only when the state changes.
        self._cached_context: tuple[Any, Any] = (
            self._state() if began and not importability.extensions() else None,
            None,
        )
        # The latest file list and zip package of each directory, by (path, whether it is a module).
        self._packages: dict[Any, tuple[list[File], Package]] = {}
        # Each stored package and the ref that keeps its zip data alive, by digest.
        self._shared: dict[str, tuple[Package, ObjectRef[Any]]] = {}
        self._driver_files: DriverFiles | None = None

    @property
    def may_use_other_hosts(self) -> bool:
        """Whether tasks may run, now or later, where this host's files are missing."""
        return self._remote_workers or self._session.core.others_lack_files

    def enter(self, runtime_env: dict[str, Any]) -> None:
        """Use this runtime_env for all tasks that the driver submits from now on."""
        from zmesh._options import environments as envs
        from zmesh._options import job_directories

        self._for_workers = self.of_task(runtime_env)
        is_copied = "job_directory" not in (self._for_workers or ())
        if is_copied and (directory := runtime_env.get("working_dir")) and directory == job_directories.of_this_job():
            # Workers on this host share the job's directory with the driver, instead of using a copy.
            shared = [self._for_workers["working_dir"][0], _system.file_view_id(), directory]
            self._for_workers = envs.describe(self._for_workers, {"job_directory": shared})
        self.here = runtime_env

    def inherit(self, context: Any, program: SpecOptions | None, for_workers: Any, here: Mapping[str, Any]) -> None:
        """In a worker, make child tasks inherit the running task's runtime environment.

        Args:
            context, program, for_workers: values from the running task's options. If `program` or `for_workers` is
                None, its current value is kept.
            here: the same runtime_env as `for_workers`, in the format that users see.
        """
        self._inherited_context = context
        if program is not None:
            self._program = program
        if for_workers is not None:
            self._for_workers, self.here = for_workers, here

    def forget_program(self) -> None:
        """Stop attaching the driver's files to submitted tasks, which may outlive the driver or need no files."""
        self._program, self._sends_program = {}, False

    def of_task(self, runtime_env: Mapping[str, Any] | None) -> Any:
        """Merge `runtime_env` over this process's runtime environment, and return the result in wire format.

        Returns:
            None if there is no environment.

        Raises:
            ConfigError: a directory cannot be packed.
            StoreFullError: the package does not fit into shared memory.
        """
        if not runtime_env:
            return self._for_workers
        from zmesh._options import environments as envs
        from zmesh._options.ignore_files import literal_pattern

        directory = runtime_env.get("working_dir")
        has_launcher = "py_executable" in {**self.here, **runtime_env}  # such a command installs into its copy
        if not (self.share and isinstance(directory, str)) or has_launcher:
            return envs.describe(self._for_workers, self.packed(runtime_env))
        if (ray_mode.has_semantics() or not self.may_use_other_hosts) and not self._is_named(self.share, directory):
            return envs.describe(self._for_workers, self.packed(runtime_env))
        excludes = runtime_env.get("excludes", ())
        if self.share.contains(directory):
            with _packing:
                package = self._packed(envs.SHARED_VIEW, [])
        elif names := self.share.named_in(directory):
            package = self._package(directory, [*excludes, *map(literal_pattern, names)], module=False)
        else:
            return envs.describe(self._for_workers, self.packed(runtime_env))
        self._shared_excludes[directory] = excludes
        original = {"job_directory": [package.digest, envs.SHARED_VIEW, directory]}
        return envs.describe(self._for_workers, self.packed({**runtime_env, "working_dir": package}) | original)

    @staticmethod
    def _is_named(share: "Share", directory: str) -> bool:
        """Return whether the user has named a directory, one above it, or one in it."""
        real = os.path.realpath(directory)
        return share.is_named(real) or any(map(share.is_named, share.named_in(directory).values()))

    def packed(self, runtime_env: Mapping[str, Any]) -> dict[str, Any]:
        """Return a runtime_env with its local paths replaced by zip packages, so that other hosts can use it."""
        from zmesh._options import environments as envs

        packed = dict(runtime_env)
        excludes = packed.pop("excludes", ())
        if "env_vars" in packed:
            packed["env_vars"] = envs.expand(packed["env_vars"])
        if "working_dir" in packed:
            packed["working_dir"] = self._package(packed["working_dir"], excludes, module=False)
        if "py_modules" in packed:
            packed["py_modules"] = [self._package(path, excludes, module=True) for path in packed["py_modules"]]
        if isinstance(packed.get("pip"), list):
            packed["pip"] = envs.requirements(packed["pip"])
        elif isinstance(packed.get("pip"), str):
            packed |= self._uv_project(packed["pip"], has_working_dir="working_dir" in {**self.here, **packed})
        return packed

    def _uv_project(self, lock_path: str, *, has_working_dir: bool) -> dict[str, Any]:
        from zmesh._options import archives, uv_projects
        from zmesh._runtime.files.local_packages import paths_to_send

        requirements, local_names = uv_projects.read(lock_path)
        share = None if has_working_dir else self.share
        paths = [*uv_projects.settings(lock_path), *paths_to_send(local_names, share)]
        with _packing:
            files = [file for path in paths for file in archives.files_of(path, module=True)]
            return {"pip": requirements, "uv_project": self._packed(lock_path, files)}

    def _package(self, path: Any, excludes: Sequence[str], *, module: bool) -> "Package":
        from zmesh._options import archives
        from zmesh._options import environments as envs

        if isinstance(path, envs.Package):
            return path
        with _packing:
            files = archives.files_of(path, module=module, excludes=excludes)
            return self._packed((path, module), files)

    def task_context(self) -> Any:
        """Return the driver's current working directory, `sys.argv` and environment variables, for new tasks.

        Return None if nothing has changed since the driver connected, because workers already have the initial values.
        """
        if not self.began:
            return self._inherited_context
        now = self._state()
        before, context = self._cached_context
        if now != before:
            current = program_context()
            if importability.extensions():
                current["extensions"] = importability.extensions()
            context = None if all(self.began.get(name) == value for name, value in current.items()) else current
            self._cached_context = now, context
        return context

    @staticmethod
    def _state() -> list[Any]:
        return [
            change_detection.changes(),
            list(sys.argv),
            logging_state(),
            library_variables(),
            importability.extensions(),
        ]

    def program_package(self) -> SpecOptions:
        """Return the task options that other hosts need, or {} if none runs the job's tasks.

        "code" has the program's modules; see program/code.py. "versions" lets a worker detect that its distributions
        differ from the driver's; see package_versions.py.
        """
        if not (self.began and self.may_use_other_hosts and self._sends_program):
            return self._program
        from zmesh._runtime.program import package_versions

        modules = change_detection.user_modules()
        hidden_paths.note_globals([sys.modules["__main__"], *modules])
        with _packing:
            code = self._files().code(modules, self.here.get("excludes", ()))
            return {"code": code, "versions": (self._session.job, package_versions.summary())}

    def options_for_detached(self, options: SpecOptions) -> SpecOptions:
        """Return the options that give a detached actor what takes the place of the program's shared directories."""
        from zmesh._options import environments as envs

        description = options.get("env") or {}
        digest, view, directory = description.get("job_directory", ("", "", ""))
        added: SpecOptions = {}
        if view == envs.SHARED_VIEW and digest == description["working_dir"][0]:
            package = self.fetch_package("working_dir", directory)
            added["env"] = envs.describe(description, {"working_dir": package, "job_directory": ["", "", ""]})
        if "code" in options and "snapshot" not in options and "working_dir" not in description:
            context = options.get("place") or self.began or self.job_config
            added["snapshot"] = self.fetch_package("snapshot", [os.fsdecode(context["cwd"]), None])
        return added

    def fetch_package(self, kind: str, value: Any) -> "Package":
        """Like `ask_driver`, for a request whose answer is a package."""
        from zmesh._options.environments import Package

        digest, oid = self.ask_driver(kind, value)
        return Package(digest, bytes.fromhex(oid))

    def ask_driver(self, kind: str, value: Any) -> Any:
        """Return what `answer` returns in the driver of this job. Blocks.

        Raises:
            RuntimeEnvError: It has failed there.
        """
        if self.began:
            return self.answer(kind, value)
        session, core = self._session, self._session.core
        with session.reactor.turn():
            ticket = core.tickets.ask()
            request = FilesRequest(ticket.seq, kind, json.dumps(value).encode())
            core.effects.append(Send(self.job_config["driver"], request))
        reply = session.redeem(ticket, None)
        if reply.error:
            raise RuntimeEnvError(reply.error)
        return json.loads(reply.data)

    def answer(self, kind: str, value: Any) -> Any:
        """In a driver, answer a FilesRequest."""
        if kind == "compare":
            return self._files().compare(value)
        if kind == "prefixes":
            host_paths.reported = host_paths.reported | value  # other threads may be reading it
            return None
        if kind == "code":
            digest, oid, index = self.program_package()["code"]
            return [digest, oid.hex(), index.hex()]
        if kind == "working_dir":
            package = self._package(value, self._shared_excludes[value], module=False)
        else:
            with _packing:
                package = self._files().snapshot(*value)
        return [package.digest, package.oid.hex()]

    def _files(self) -> "DriverFiles":
        from zmesh._runtime.files.driver import DriverFiles

        self._driver_files = self._driver_files or DriverFiles(self.share, self._packed, self._store)
        return self._driver_files

    def _store(self, archive: bytes) -> ObjectRef[Any]:
        ref: ObjectRef[Any] = self._session.values.put(archive)
        self._session.promote([ref._entry])
        return ref

    def _packed(self, key: Any, files: "list[File]") -> "Package":
        """Zip these files, or reuse the last package if they are unchanged. The caller must hold `_packing`."""
        from zmesh._options import archives
        from zmesh._options import environments as envs

        known, package = self._packages.get(key, (None, None))
        if package is None or known != files:
            digest, data = archives.pack(files)
            package, _ = self._shared.get(digest, (None, None))
            if package is None:
                ref = self._store(data)
                package = envs.Package(digest, ref.binary())
                self._shared[digest] = (package, ref)
            self._packages[key] = (files, package)
        return package
