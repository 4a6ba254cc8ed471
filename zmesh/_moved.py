"""Where the modules, classes and functions that stored pickles name are today.

Only `zmesh.stored` and the cache keys of `memo=` read these tables. The old paths cannot be imported.
"""

# {old path: new path}. The modules of a package move with it, unless they have a row of their own. A module that has
# moved twice has two rows.
_MOVED_BEFORE_0_5 = {
    "zmesh.api": "zmesh._api.functions",
    "zmesh.cluster": "zmesh._api.cluster",
    "zmesh.core": "zmesh._core",
    "zmesh.dashboard_process": "zmesh._dashboard.process",
    "zmesh.data._engine.aggregation": "zmesh.data._engine.computation.aggregation",
    "zmesh.data._engine.block_builder": "zmesh.data._engine.conversion.block_builder",
    "zmesh.data._engine.categories": "zmesh.data._engine.conversion.categories",
    "zmesh.data._engine.counts": "zmesh.data._counts",
    "zmesh.data._engine.decimals": "zmesh.data._engine.computation.decimals",
    "zmesh.data._engine.expression_parser": "zmesh.data._engine.plan.expression_parser",
    "zmesh.data._engine.missing_columns": "zmesh.data._engine.execution.missing_columns",
    "zmesh.data._engine.predicates": "zmesh.data._engine.computation.predicates",
    "zmesh.data._engine.pushdown": "zmesh.data._engine.optimizer.pushdown",
    "zmesh.data.columns": "zmesh.data._engine.columns",
    "zmesh.data.engine": "zmesh.data._engine",
    "zmesh.data.engine.imports": "zmesh.data._engine",
    "zmesh.data.engine.imports.later": "zmesh.data._engine.lazy_modules",
    "zmesh.data.engine.imports.memory": "zmesh.data._engine.allocators",
    "zmesh.data.engine.imports.without_pandas": "zmesh.data._engine.arrow_numpy",
    "zmesh.data.plan": "zmesh.data._engine.plan",
    "zmesh.data.split": "zmesh.data._split",
    "zmesh.executor": "zmesh._parallel.executor",
    "zmesh.jobs": "zmesh._jobs",
    "zmesh.memo": "zmesh._memo",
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
    "zmesh.rl.searching": "zmesh.rl.trainable",
    "zmesh.rl.show": "zmesh.rl._plots",
    "zmesh.rl.state": "zmesh.rl._checkpoint",
    "zmesh.runs": "zmesh._runs",
    "zmesh.runtime": "zmesh._runtime",
    "zmesh.runtime.values.edits": "zmesh._runtime.values.change_detection",
    "zmesh.train.execution": "zmesh.train._execution",
    "zmesh.tune.execution": "zmesh.tune._execution",
    "zmesh.tune.integration.boosting": "zmesh.tune.integration._boosting",
    "zmesh.tune.integration.reporting": "zmesh.tune.integration._reporting",
    "zmesh.tune.plots": "zmesh.tune._plots",
    "zmesh.tune.search.variants": "zmesh.tune.search._variants",
    "zmesh.tune.study": "zmesh.tune._study",
    "zmesh.util.liveness": "zmesh.util._liveness",
    "zmesh.watch.answers": "zmesh.watch.schema",
    "zmesh.watch.trace": "zmesh.watch._trace",
    "zmesh.wire": "zmesh._wire",
}
# New rows go here. Cache keys keep the old paths of these modules.
_MOVED_SINCE_0_5 = {
    "zmesh.data._engine.aliases": "zmesh.data._engine.base.aliases",
    "zmesh.data._engine.allocators": "zmesh.data._engine.base.allocators",
    "zmesh.data._engine.arithmetic": "zmesh.data._engine.computation.arithmetic",
    "zmesh.data._engine.arrow_numpy": "zmesh.data._engine.conversion.arrow_numpy",
    "zmesh.data._engine.batch_formats": "zmesh.data._engine.conversion.batch_formats",
    "zmesh.data._engine.blocks": "zmesh.data._engine.tables.blocks",
    "zmesh.data._engine.chain": "zmesh.data._engine.execution.chain",
    "zmesh.data._engine.columns": "zmesh.data._engine.operators.columns",
    "zmesh.data._engine.exchange": "zmesh.data._engine.operators.exchange",
    "zmesh.data._engine.execution.earlier_tasks": "zmesh.data._engine.operators.stored_plans",
    "zmesh.data._engine.grouping": "zmesh.data._engine.computation.grouping",
    "zmesh.data._engine.joins": "zmesh.data._engine.computation.joins",
    "zmesh.data._engine.kernels": "zmesh.data._engine.computation.kernels",
    "zmesh.data._engine.lazy_modules": "zmesh.data._engine.base.lazy_modules",
    "zmesh.data._engine.lists": "zmesh.data._engine.computation.lists",
    "zmesh.data._engine.operations": "zmesh.data._engine.operators.operations",
    "zmesh.data._engine.options": "zmesh.data._engine.operators.options",
    "zmesh.data._engine.pieces": "zmesh.data._engine.tables.pieces",
    "zmesh.data._engine.polars_expressions": "zmesh.data._engine.computation.polars_expressions",
    "zmesh.data._engine.queries": "zmesh.data._engine.computation.queries",
    "zmesh.data._engine.report": "zmesh.data._engine.execution.report",
    "zmesh.data._engine.schemas": "zmesh.data._engine.tables.schemas",
    "zmesh.data._engine.sorting": "zmesh.data._engine.computation.sorting",
    "zmesh.data._engine.steps": "zmesh.data._engine.operators.steps",
    "zmesh.data._engine.task_context": "zmesh.data._engine.base.task_context",
    "zmesh.data._engine.temporal": "zmesh.data._engine.computation.temporal",
}
MOVED = _MOVED_BEFORE_0_5 | _MOVED_SINCE_0_5
_MOVED_BACK = {new: old for old, new in _MOVED_SINCE_0_5.items()}

# {"module:old name": "module:current name"}, for a class or function that was renamed or has left its module.
# Both modules have their current paths.
_RENAMED_SINCE_0_5 = {  # cache keys keep the old names of these, unless `_memo/names.txt` has others
    "zmesh.data._engine.formats.table_formats:_scan_delta": "zmesh.data._engine.operators.stored_plans:_scan_delta",
    "zmesh.data._engine.formats.table_formats:_source": "zmesh.data._engine.operators.stored_plans:_source",
}
_RENAMED_BACK = {new: old for old, new in _RENAMED_SINCE_0_5.items()}
RENAMED = _RENAMED_SINCE_0_5 | {
    "zmesh._options.arguments:Takes": "zmesh._options.arguments:CallSignature",
    "zmesh._runtime.values.by_value:_make_class": "zmesh._runtime.values.classes:make_class",
    "zmesh._runtime.values.by_value:_make_lazy": "zmesh._runtime.values.reducers:make_cached_property",
    "zmesh._runtime.values.by_value:_open_temporary": "zmesh._runtime.values.reducers:open_temporary",
    "zmesh.data._engine.execution.report:SourceWarnings": "zmesh.data._engine.operators.stored_plans:SourceWarnings",
    "zmesh.data._engine.operators.exchange:finish_aggregates": (
        "zmesh.data._engine.operators.stored_plans:finish_aggregates"
    ),
    "zmesh.data._engine.operators.exchange:split_groups": "zmesh.data._engine.operators.stored_plans:split_groups",
    "zmesh.data.expressions:_called": "zmesh.data.expressions:_call_udf",
    "zmesh.data.expressions:_is_in": "zmesh.data._engine.computation.arithmetic:is_in",
    "zmesh.data.expressions:_rounded": "zmesh.data._engine.computation.temporal:round_time",
    "zmesh.data.expressions:_same": "zmesh.data.expressions:_identity",
    "zmesh.data.sources:_run_query": "zmesh.data._engine.formats.sql:read_query",
    "zmesh.rl._multi_agent.team:JointEnv": "zmesh.rl._multi_agent.joint_env:JointEnv",
    "zmesh.rl.algorithm:_create_learner": "zmesh.rl._model:_create_learner",
    "zmesh.rl.config:config_of": "zmesh.rl.algorithm:config_of",
    **{
        f"zmesh.rl.config:{name}Config": f"zmesh.rl.algorithm:{name}Config"
        for name in ("Algorithm", "APPO", "DQN", "IMPALA", "PPO", "SAC")
    },
    **{f"zmesh.rl.trainable:{name}": f"zmesh.rl.algorithm:{name}" for name in ("APPO", "DQN", "IMPALA", "PPO", "SAC")},
    "zmesh.util.multiprocessing:AsyncResult": "zmesh._parallel.pool:AsyncResult",
    "zmesh.util.multiprocessing:IMapIterator": "zmesh._parallel.pool:IMapIterator",
    "zmesh.util.multiprocessing:Pool": "zmesh._parallel.pool:Pool",
    "zmesh.util.multiprocessing:_Feeder": "zmesh._parallel.pool:_Feeder",
    "zmesh.util.multiprocessing:_chained": "zmesh._parallel.pool:_chained",
    "zmesh.util.multiprocessing:_each": "zmesh._parallel.pool:_each",
}
# {"module:old name": ("module:current name", its first argument)}, for functions that have been merged into one.
MERGED = {
    "zmesh.data.expressions:_floor_divide": ("zmesh.data._engine.computation.arithmetic:calculate", "//"),
    "zmesh.data.expressions:_modulo": ("zmesh.data._engine.computation.arithmetic:calculate", "%"),
}


def current_path(module: str) -> str:
    """Return the path that a module has today."""
    return _follow(MOVED, module)


def current_name(module: str, name: str) -> tuple[str, str]:
    """Return the module and the qualified name that a class, function or method has today."""
    outer, dot, inner = name.partition(".")
    path = f"{current_path(module)}:{outer}"
    module, _, outer = RENAMED.get(path, path).partition(":")
    return module, outer + dot + inner


def hashed_path(module: str) -> str:
    """Return the path by which cache keys name a module: the one that it had in 0.5.0, or when it was added."""
    return _follow(_MOVED_BACK, module)


def hashed_name(module: str, name: str) -> str:
    """Like `hashed_path`, for a class or function. Return "module:name"."""
    path = f"{module}:{name}"
    module, _, name = _RENAMED_BACK.get(path, path).partition(":")
    return f"{hashed_path(module)}:{name}"


def _follow(moves: dict[str, str], module: str) -> str:
    prefix = module
    while prefix and prefix not in moves:
        prefix = prefix.rpartition(".")[0]
    return _follow(moves, moves[prefix] + module.removeprefix(prefix)) if prefix else module
