"""Keeps the module paths of earlier releases working, for programs and for stored pickles.

When a module or package that a release contained moves, add it to `MOVED`. Never remove an entry.
"""

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

# {old path: current path}. The modules of a package move with it, unless they have an entry of their own.
MOVED = {
    "zmesh._runtime.connect.host_differences": "zmesh._runtime.files.watching.host_differences",
    "zmesh._runtime.connect.returning_files": "zmesh._runtime.files.returning.fetching",
    "zmesh._runtime.connect.written_files": "zmesh._runtime.files.watching.written_files",
    "zmesh._runtime.files.edits": "zmesh._runtime.files.sending.edits",
    "zmesh._runtime.files.listings": "zmesh._runtime.files.watching.listings",
    "zmesh._runtime.files.merge": "zmesh._runtime.files.returning.merge",
    "zmesh._runtime.files.originals": "zmesh._runtime.files.sending.originals",
    "zmesh._runtime.files.sent": "zmesh._runtime.files.sending.sent",
    "zmesh._runtime.program.local_packages": "zmesh._runtime.files.sending.local_packages",
    "zmesh._runtime.program.outdated_files": "zmesh._runtime.files.sending.outdated_files",
    "zmesh._runtime.worker.callers": "zmesh._runtime.files.watching.callers",
    "zmesh._runtime.worker.copy_watcher": "zmesh._runtime.files.watching.copy_watcher",
    "zmesh._runtime.worker.file_accesses": "zmesh._runtime.files.watching.task_accesses",
    "zmesh._runtime.worker.observed_calls": "zmesh._base.observed_calls",
    "zmesh._runtime.worker.shell_variables": "zmesh._runtime.files.watching.shell_variables",
    "zmesh.api": "zmesh._api.functions",
    "zmesh.cluster": "zmesh._api.cluster",
    "zmesh.core": "zmesh._core",
    "zmesh.core.growth": "zmesh._core.autoscaling",
    "zmesh.core.growth.decision": "zmesh._core.autoscaling.policy",
    "zmesh.core.growth.pools": "zmesh._core.autoscaling.autoscaler",
    "zmesh.core.objects.places": "zmesh._core.objects.locations",
    "zmesh.core.roles.foreign_work": "zmesh._core.roles.remote_work",
    "zmesh.core.roles.worker_end": "zmesh._core.roles.worker_exit",
    "zmesh.core.store.spare_segments": "zmesh._core.store.recycled_segments",
    "zmesh.core.store.transfer": "zmesh._core.store.object_transfer",
    "zmesh.core.tasks.unseen": "zmesh._core.tasks.unhandled_errors",
    "zmesh.core.watching": "zmesh._core.monitoring",
    "zmesh.core.watching.client_answers": "zmesh._core.monitoring.client_reports",
    "zmesh.dashboard_process": "zmesh._dashboard.process",
    "zmesh.data._engine.aggregation": "zmesh.data._engine.computation.aggregation",
    "zmesh.data._engine.block_builder": "zmesh.data._engine.conversion.block_builder",
    "zmesh.data._engine.categories": "zmesh.data._engine.conversion.categories",
    "zmesh.data._engine.counts": "zmesh.data._counts",
    "zmesh.data._engine.decimals": "zmesh.data._engine.computation.decimals",
    "zmesh.data._engine.dependencies": "zmesh.data._engine.execution.dependencies",
    "zmesh.data._engine.earlier_tasks": "zmesh.data._engine.execution.earlier_tasks",
    "zmesh.data._engine.executor": "zmesh.data._engine.execution.executor",
    "zmesh.data._engine.expression_parser": "zmesh.data._engine.plan.expression_parser",
    "zmesh.data._engine.group_runs": "zmesh.data._engine.computation.group_runs",
    "zmesh.data._engine.key_runs": "zmesh.data._engine.computation.key_runs",
    "zmesh.data._engine.missing_columns": "zmesh.data._engine.execution.missing_columns",
    "zmesh.data._engine.passthrough": "zmesh.data._engine.conversion.passthrough",
    "zmesh.data._engine.pipeline": "zmesh.data._engine.execution.pipeline",
    "zmesh.data._engine.polars_types": "zmesh.data._engine.conversion.polars_types",
    "zmesh.data._engine.predicates": "zmesh.data._engine.computation.predicates",
    "zmesh.data._engine.preload": "zmesh.data._engine.execution.preload",
    "zmesh.data._engine.pushdown": "zmesh.data._engine.optimizer.pushdown",
    "zmesh.data._engine.scheduler": "zmesh.data._engine.execution.scheduler",
    "zmesh.data._engine.settings": "zmesh.data._engine.execution.settings",
    "zmesh.data._engine.shared_plans": "zmesh.data._engine.optimizer.shared_plans",
    "zmesh.data._engine.streamed_joins": "zmesh.data._engine.optimizer.streamed_joins",
    "zmesh.data._engine.summary": "zmesh.data._engine.plan.summary",
    "zmesh.data._engine.workers": "zmesh.data._engine.execution.workers",
    "zmesh.data.columns": "zmesh.data._engine.columns",
    "zmesh.data.engine": "zmesh.data._engine",
    "zmesh.data.engine.flow": "zmesh.data._engine.execution.scheduler",
    "zmesh.data.engine.imports": "zmesh.data._engine",
    "zmesh.data.engine.imports.ahead": "zmesh.data._engine.execution.preload",
    "zmesh.data.engine.imports.later": "zmesh.data._engine.lazy_modules",
    "zmesh.data.engine.imports.memory": "zmesh.data._engine.allocators",
    "zmesh.data.engine.imports.without_pandas": "zmesh.data._engine.arrow_numpy",
    "zmesh.data.engine.run": "zmesh.data._engine.execution.executor",
    "zmesh.data.plan": "zmesh.data._engine.plan",
    "zmesh.data.split": "zmesh.data._split",
    "zmesh.executor": "zmesh._parallel.executor",
    "zmesh.executor_map": "zmesh._parallel.chunks",
    "zmesh.jobs": "zmesh._jobs",
    "zmesh.jobs.keeper": "zmesh._jobs.manager",
    "zmesh.jobs.ledger": "zmesh._jobs.job_table",
    "zmesh.jobs.shelf": "zmesh._jobs.record_files",
    "zmesh.local": "zmesh._runtime.local",
    "zmesh.memo": "zmesh._memo",
    "zmesh.memo.kept": "zmesh._memo.usage",
    "zmesh.object_ref": "zmesh._runtime.session.object_ref",
    "zmesh.observer": "zmesh._api.observer",
    "zmesh.options": "zmesh._options",
    "zmesh.parallel_map": "zmesh._parallel.parallel_map",
    "zmesh.progress_bar": "zmesh._parallel.progress_bar",
    "zmesh.rl.agents": "zmesh.rl._multi_agent",
    "zmesh.rl.learners": "zmesh.rl._learners",
    "zmesh.rl.learners.nets": "zmesh.rl._learners.networks",
    "zmesh.rl.options": "zmesh.rl._options",
    "zmesh.rl.pytorch": "zmesh.rl._pytorch",
    "zmesh.rl.runner": "zmesh.rl._runner",
    "zmesh.rl.runners": "zmesh.rl._runner_group",
    "zmesh.rl.searching": "zmesh.rl.trainable",
    "zmesh.rl.show": "zmesh.rl._plots",
    "zmesh.rl.state": "zmesh.rl._checkpoint",
    "zmesh.runs": "zmesh._runs",
    "zmesh.runtime": "zmesh._runtime",
    "zmesh.runtime.connect.ending": "zmesh._runtime.connect.shutdown",
    "zmesh.runtime.growing": "zmesh._runtime.autoscaling",
    "zmesh.runtime.growing.notice": "zmesh._runtime.autoscaling.termination_notice",
    "zmesh.runtime.output.unseen_errors": "zmesh._runtime.output.unhandled_errors",
    "zmesh.runtime.serialization": "zmesh._runtime.values.task_errors",
    "zmesh.runtime.store.patience": "zmesh._runtime.store.wait_for_space",
    "zmesh.runtime.values.edits": "zmesh._runtime.values.change_detection",
    "zmesh.runtime.watching": "zmesh._runtime.monitoring",
    "zmesh.runtime.watching.looking": "zmesh._runtime.monitoring.collector",
    "zmesh.runtime.watching.told": "zmesh._runtime.monitoring.actor_reports",
    "zmesh.runtime.worker.end": "zmesh._runtime.worker.exit_handlers",
    "zmesh.serve.home": "zmesh.serve._routing.event_loop",
    "zmesh.serve.hosts": "zmesh.serve._controller",
    "zmesh.serve.hosts.book": "zmesh.serve._controller.app_state",
    "zmesh.serve.hosts.hedging": "zmesh.serve._routing.hedging",
    "zmesh.serve.hosts.keeper": "zmesh.serve._controller.controller",
    "zmesh.serve.hosts.plan": "zmesh.serve._controller.placement",
    "zmesh.serve.hosts.planting": "zmesh.serve._controller.bootstrap",
    "zmesh.serve.hosts.relay": "zmesh.serve._server.forwarding",
    "zmesh.serve.hosts.room": "zmesh.serve._controller.rolling_update",
    "zmesh.serve.hosts.scaling": "zmesh.serve._controller.autoscaling",
    "zmesh.serve.local": "zmesh.serve._routing.inline",
    "zmesh.serve.router": "zmesh.serve._routing.router",
    "zmesh.serve.running": "zmesh.serve._server",
    "zmesh.serve.running.adoption": "zmesh.serve._server.failover",
    "zmesh.serve.running.board": "zmesh.serve._server.journal",
    "zmesh.serve.running.door": "zmesh.serve._server.listener",
    "zmesh.serve.running.exchange": "zmesh.serve._server.request_cycle",
    "zmesh.serve.running.group": "zmesh.serve._controller.replica_set",
    "zmesh.serve.running.loads": "zmesh.serve._routing.load_reports",
    "zmesh.serve.running.places": "zmesh.serve._server.admission",
    "zmesh.serve.running.protocol": "zmesh.serve._server.connection",
    "zmesh.serve.running.servable": "zmesh.serve._server.user_callable",
    "zmesh.serve.running.trace": "zmesh.serve._server.journal_entry",
    "zmesh.serve.running.web": "zmesh.serve._server.http_server",
    "zmesh.train._execution.gang": "zmesh.train._execution.worker_group",
    "zmesh.train._execution.network": "zmesh._runs.network",
    "zmesh.train.execution": "zmesh.train._execution",
    "zmesh.train.execution.alone": "zmesh.train._execution.inline",
    "zmesh.train.execution.driver": "zmesh.train._execution.controller",
    "zmesh.train.execution.gang": "zmesh.train._execution.worker_group",
    "zmesh.tune.execution": "zmesh.tune._execution",
    "zmesh.tune.execution.driver": "zmesh.tune._execution.controller",
    "zmesh.tune.integration.boosting": "zmesh.tune.integration._boosting",
    "zmesh.tune.integration.reporting": "zmesh.tune.integration._reporting",
    "zmesh.tune.plots": "zmesh.tune._plots",
    "zmesh.tune.record": "zmesh.tune._storage",
    "zmesh.tune.record.keepers": "zmesh.tune._storage.backups",
    "zmesh.tune.record.optuna_tables": "zmesh.tune._storage.optuna_views",
    "zmesh.tune.record.study_file": "zmesh.tune._storage.study_db",
    "zmesh.tune.search.variants": "zmesh.tune.search._variants",
    "zmesh.tune.study": "zmesh.tune._study",
    "zmesh.util._memmaps": "zmesh._parallel.memmaps",
    "zmesh.util.liveness": "zmesh.util._liveness",
    "zmesh.watch.answers": "zmesh.watch.schema",
    "zmesh.watch.filters": "zmesh.watch._filters",
    "zmesh.watch.first_screen": "zmesh.watch._overview",
    "zmesh.watch.ids": "zmesh.watch._ids",
    "zmesh.watch.processes": "zmesh.watch._processes",
    "zmesh.watch.profiles": "zmesh.watch._profiles",
    "zmesh.watch.recent": "zmesh.watch._recent",
    "zmesh.watch.tasks": "zmesh.watch._tasks",
    "zmesh.watch.trace": "zmesh.watch._trace",
    "zmesh.web": "zmesh._dashboard",
    "zmesh.wire": "zmesh._wire",
    "zmesh.wire.messages.watching": "zmesh._wire.messages.monitoring",
}


def current_path(module: str) -> str:
    """Return the path that a module has today."""
    prefix = module
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    return MOVED[prefix] + module.removeprefix(prefix) if prefix else module


class AliasImporter:
    """Imports an old path as the module that has taken its place.

    It is the last entry of `sys.meta_path`, so Python asks it only for modules that it has not found elsewhere.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return a spec for an old path, or None for any other."""
        current = current_path(name)
        found = None if current == name else importlib.util.find_spec(current)
        if found is None:
            return None
        return ModuleSpec(name, self, is_package=found.submodule_search_locations is not None)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module with the current one.

        A package only forwards to the current one and keeps its empty `__path__`. Otherwise Python would find its
        modules there, and run them a second time under their old names.
        """
        current = importlib.import_module(current_path(module.__name__))
        if hasattr(module, "__path__"):
            vars(module)["__getattr__"] = lambda name: getattr(current, name)
        else:
            sys.modules[module.__name__] = current
