"""Ray's private, legacy and experimental names and paths. They exist only under the stand-in, and are listed only here.

Every other `ray.x.y` is `zmesh.x.y`. Values are written as "module:attribute", and are imported on first use.
"""

_CORE, _TUNE = "zmesh.as_ray._core", "zmesh.as_ray._tune"
_CHECKPOINTS = "zmesh.as_ray._checkpoints"
_DATASETS, _EXPRESSIONS = "zmesh.as_ray._datasets", "zmesh.as_ray._expressions"
_PREPROCESSORS = ("chain", "concatenator", "discretizer", "encoder", "hasher", "imputer", "normalizer", "scaler")
_ROWS = "zmesh.as_ray._state"
_SINKS = "zmesh.as_ray._sinks"
_STOPPERS = (
    "experiment_plateau",
    "function_stopper",
    "maximum_iteration",
    "noop",
    "stopper",
    "timeout",
    "trial_plateau",
)
_RL = ("zmesh.rl", "zmesh.rl.algorithm", "zmesh.rl.config", "zmesh.rl.trainable")

# {Ray's module: the zmesh modules that hold its names}
MODULES: dict[str, tuple[str, ...]] = {
    "ray._raylet": ("zmesh._runtime.session.object_ref",),
    "ray.air.result": ("zmesh.air",),
    "ray.air.integrations.keras": ("zmesh.train.tensorflow.keras",),
    "ray.data.block": ("zmesh.data.datasource",),
    "ray.data.datasource": ("zmesh.data.datasource", "zmesh.data.datasink"),
    "ray.data.datasource.datasink": ("zmesh.data.datasink",),
    "ray.data.datasource.datasource": ("zmesh.data.datasource",),
    "ray.data.datasource.file_based_datasource": ("zmesh.data.datasource",),
    "ray.data.datasource.filename_provider": ("zmesh.data.datasource",),
    "ray.data.datasource.partitioning": ("zmesh.data.datasource",),
    "ray.data.exceptions": ("zmesh.exceptions",),
    "ray.data.grouped_data": ("zmesh.data.grouped",),
    **{f"ray.data.preprocessors.{name}": ("zmesh.data.preprocessors",) for name in _PREPROCESSORS},
    **{f"ray.data.preprocessors.{name}": ("zmesh.data.preprocessors",) for name in ("tokenizer", "vectorizer")},
    "ray.dashboard.modules.job.common": ("zmesh.job_submission",),
    "ray.dashboard.modules.job.sdk": ("zmesh.job_submission",),
    **dict.fromkeys(("ray.experimental.state.api", "ray.util.state.api"), ("zmesh.util.state",)),
    "ray.data.read_api": ("zmesh.data", "zmesh.data.datasource", "zmesh.data._json_datasource"),
    **{f"ray.dag.{name}": ("zmesh.dag",) for name in ("class_node", "dag_node", "input_node", "output_node")},
    **{
        f"ray.rllib.algorithms{path}": _RL
        for name in ("appo", "dqn", "impala", "ppo", "sac")
        for path in ("", ".algorithm", ".algorithm_config", f".{name}", f".{name}.{name}")
    },
    **{f"ray.rllib.core.rl_module{path}": _RL for path in ("", ".default_model_config", ".rl_module")},
    **{f"ray.rllib.{path}": ("zmesh.rl",) for path in ("callbacks.callbacks", "env", "env.multi_agent_env")},
    "ray.tune.analysis": ("zmesh.tune.experiment_analysis",),
    "ray.tune.analysis.experiment_analysis": ("zmesh.tune.experiment_analysis",),
    "ray.tune.error": ("zmesh.exceptions",),
    "ray.tune.execution.placement_groups": ("zmesh.tune._execution.resources",),
    "ray.tune.experiment": ("zmesh.tune.experiment", "zmesh.tune.experiment_analysis"),
    "ray.tune.experiment.experiment": ("zmesh.tune.experiment_analysis",),
    "ray.tune.experiment.trial": ("zmesh.tune.experiment",),
    **{f"ray.tune.logger.{name}": ("zmesh.tune.logger",) for name in ("csv", "json", "logger", "tensorboardx")},
    "ray.tune.progress_reporter": ("zmesh.tune.progress",),
    **{f"ray.tune.stopper.{name}": ("zmesh.tune.stopper",) for name in _STOPPERS},
    "ray.tune.search.concurrency_limiter": ("zmesh.tune.search.searcher",),
    "ray.tune.schedulers.trial_scheduler": ("zmesh.tune.schedulers.scheduler",),
    "ray.tune.trainable": ("zmesh.tune.trainables",),
    "ray.tune.trainable.trainable": ("zmesh.tune.trainables",),
    "ray.tune.tune": ("zmesh.tune",),
    "ray.tune.tune_config": ("zmesh.tune.tuner",),
    "ray.util.check_serialize": ("zmesh.util",),
    "ray.util.collective.collective": ("zmesh.util.collective",),
    "ray.types": ("zmesh._runtime.session.object_ref",),
}

_WORKER = {
    **dict.fromkeys(("BaseContext", "RayContext"), "zmesh._api.connection:Context"),
    "LOCAL_MODE": f"{_CORE}:LOCAL_MODE",
    "SCRIPT_MODE": f"{_CORE}:SCRIPT_MODE",
    "WORKER_MODE": f"{_CORE}:WORKER_MODE",
    "get_dashboard_url": f"{_CORE}:do_nothing",
    "global_worker": f"{_CORE}:WORKER",
}
_STATE = {
    "available_resources": "zmesh:available_resources",
    "cluster_resources": "zmesh:cluster_resources",
    "nodes": f"{_CORE}:nodes",
    "state": f"{_ROWS}:GLOBAL_STATE",
    **{name: f"{_ROWS}:{name}" for name in ("actors", "available_resources_per_node", "total_resources_per_node")},
}
_STATE_API = {
    "summarize_tasks": f"{_ROWS}:summarize_tasks",
    **{f"get_{kind}": f"{_ROWS}:get_{kind}" for kind in ("actor", "node", "placement_group", "task")},
    **{
        f"list_{kind}": f"{_ROWS}:list_{kind}"
        for kind in ("actors", "jobs", "nodes", "objects", "placement_groups", "tasks", "workers")
    },
}
_MEMORY = {"memory_summary": f"{_ROWS}:memory_summary"}
_FREE = {"free": f"{_CORE}:do_nothing"}  # an object is freed with its last ref
_TREES = {
    "flatten_dict": f"{_TUNE}:flatten_dict",
    "merge_dicts": f"{_TUNE}:merge_dicts",
    "unflatten_dict": "zmesh.tune.search._variants:unflatten",
    "unflattened_lookup": f"{_TUNE}:unflattened_lookup",
}
_FILE_SINKS = {name: f"{_SINKS}:{name}" for name in ("BlockBasedFileDatasink", "RowBasedFileDatasink")}
_REPORTERS = {name: f"{_TUNE}:{name}" for name in ("JupyterNotebookReporter", "ProgressReporter")}
_REGISTRY = {"register_env": "zmesh.rl:register_env", "register_trainable": "zmesh.tune:register_trainable"}
_RAGGED = {"create_ragged_ndarray": f"{_DATASETS}:create_ragged_ndarray"}
_RL_RESULT_KEYS = (
    "ENV_RUNNER_RESULTS",
    "EPISODE_LEN_MEAN",
    "EPISODE_RETURN_MAX",
    "EPISODE_RETURN_MEAN",
    "EPISODE_RETURN_MIN",
    "EVALUATION_RESULTS",
    "LEARNER_RESULTS",
    "NUM_ENV_STEPS_SAMPLED_LIFETIME",
)
_RESULT_KEYS = ("DEFAULT_METRIC", "DONE", "TIME_THIS_ITER_S", "TIME_TOTAL_S", "TRAINING_ITERATION", "TRIAL_ID")

# {Ray's module: {name: value}}. These take precedence over zmesh's own names.
NAMES: dict[str, dict[str, str]] = {
    "ray": {
        "LOCAL_MODE": f"{_CORE}:LOCAL_MODE",
        "ObjectID": "zmesh:ObjectRef",
        "SCRIPT_MODE": f"{_CORE}:SCRIPT_MODE",
        "WORKER_MODE": f"{_CORE}:WORKER_MODE",
        "__version__": f"{_CORE}:VERSION",
        "init": f"{_CORE}:init",
        "logger": f"{_CORE}:LOGGER",
        "nodes": f"{_CORE}:nodes",
    },
    "ray._private.internal_api": _FREE | _MEMORY,
    "ray._private.runtime_env.constants": {"RAY_JOB_CONFIG_JSON_ENV_VAR": "zmesh._options.limits:JOB_CONFIG_VARIABLE"},
    "ray._private.services": {"get_node_ip_address": f"{_CORE}:node_ip_address"},
    "ray._private.state": _STATE,
    "ray._private.worker": _WORKER,
    "ray._raylet": {"OPTIMIZED": f"{_CORE}:TRUE"},
    "ray.autoscaler.sdk": {"request_resources": f"{_CORE}:do_nothing"},  # pools grow with the work that waits
    "ray.air.util.tensor_extensions.utils": _RAGGED,
    "ray.data": {
        **{
            name: f"{_DATASETS}:{name}" for name in ("DatasetSummary", "MixStoppingCondition", "read_lance", "read_orc")
        },
        **_FILE_SINKS,
    },
    "ray.data.block": {"Block": "pyarrow:Table", "BlockAccessor": f"{_SINKS}:BlockAccessor"},
    "ray.data.datasource": {"SaveMode": "zmesh.data.context:SaveMode", **_FILE_SINKS},
    "ray.data.datasource.file_datasink": _FILE_SINKS,
    "ray.data.expressions": {
        name: f"{_EXPRESSIONS}:{name}" for name in ("monotonically_increasing_id", "random", "unnest", "uuid")
    },
    "ray.data._internal.tensor_extensions.utils": _RAGGED,
    "ray.data._internal.execution.interfaces": {"TaskContext": "zmesh.data.datasink:WriteContext"},
    "ray.data._internal.util": {
        "_check_import": f"{_CORE}:check_import",
        "call_with_retry": f"{_CORE}:call_with_retry",
    },
    "ray.exceptions": {name: f"{_CORE}:{name}" for name in ("ObjectFetchTimedOutError", "ObjectFreedError")},
    "ray.experimental": dict.fromkeys(
        ("get_local_object_locations", "get_object_locations"), f"{_ROWS}:object_locations"
    ),
    "ray.experimental.tqdm_ray": {"safe_print": "builtins:print", "tqdm": f"{_CORE}:progress_bar"},
    "ray.internal": _FREE,
    "ray.job_config": {"JobConfig": f"{_CORE}:JobConfig"},
    "ray.ray_constants": {"REDIS_DEFAULT_PASSWORD": f"{_CORE}:EMPTY"},
    "ray.rllib.utils.metrics": {name: f"{_TUNE}:{name}" for name in _RL_RESULT_KEYS},
    # The commands of an installed Ray call `main` and `cli`, so they too reach zmesh if they come first on PATH.
    "ray.scripts.scripts": {"main": "zmesh_cli.ray.main:main", **_MEMORY},
    "ray.serve.scripts": {"cli": "zmesh_cli.ray.main:serve_main"},
    "ray.serve.schema": {"ReplicaRank": "zmesh.serve.context:ReplicaRank"},
    **dict.fromkeys(("ray.experimental.state.api", "ray.util.state", "ray.util.state.api"), _STATE_API),
    "ray.state": _STATE,
    "ray.train": {name: f"{_CHECKPOINTS}:{name}" for name in ("ReportedCheckpoint", "get_all_reported_checkpoints")},
    "ray.train._internal.session": {"get_session": f"{_TUNE}:current_session"},
    "ray.train.lightgbm": {"LightGBMCheckpoint": f"{_CHECKPOINTS}:LightGBMCheckpoint"},
    "ray.train.torch": {"TorchCheckpoint": f"{_CHECKPOINTS}:TorchCheckpoint"},
    "ray.train.xgboost": {"XGBoostCheckpoint": f"{_CHECKPOINTS}:XGBoostCheckpoint"},
    "ray.tune": {"Searcher": "zmesh.tune.search:Searcher", **_REGISTRY, **_REPORTERS},
    "ray.tune.progress_reporter": _REPORTERS,
    "ray.tune.registry": _REGISTRY,
    "ray.tune.result": {name: f"{_TUNE}:{name}" for name in _RESULT_KEYS},
    "ray.tune.schedulers": {"HyperBandForBOHB": f"{_TUNE}:HyperBandForBOHB"},
    "ray.tune.search": {
        **{
            name: f"{_TUNE}:{name}"
            for name in ("UNDEFINED_METRIC_MODE", "UNDEFINED_SEARCH_SPACE", "UNRESOLVED_SEARCH_SPACE")
        },
        "SearchAlgorithm": f"{_TUNE}:SearchAlgorithm",
        "grid_search": "zmesh.tune:grid_search",
    },
    "ray.tune.search.search_algorithm": {"SearchAlgorithm": f"{_TUNE}:SearchAlgorithm"},
    "ray.tune.search.bayesopt": {"BayesOptSearch": f"{_TUNE}:BayesOptSearch"},
    "ray.tune.search.hyperopt": {"HyperOptSearch": f"{_TUNE}:HyperOptSearch"},
    "ray.tune.search.sample": {
        "BaseSampler": "zmesh.tune.search.sample:Sampler",
        "Grid": f"{_TUNE}:Grid",
        "Normal": "zmesh.tune.search.sample:NormalSampler",
        "_BackwardsCompatibleNumpyRng": f"{_TUNE}:numpy_generator",
    },
    "ray.tune.search.variant_generator": {
        "generate_variants": f"{_TUNE}:generate_variants",
        "grid_search": "zmesh.tune:grid_search",
    },
    "ray.tune.utils": _TREES,
    "ray.tune.utils.util": _TREES,
    "ray.util": {"log_once": f"{_CORE}:log_once"},
    "ray.util.annotations": dict.fromkeys(("Deprecated", "DeveloperAPI", "PublicAPI"), f"{_CORE}:annotation"),
    "ray.util.client": {"ray": f"{_CORE}:CLIENT"},
    "ray.util.dask": {
        "disable_dask_on_ray": f"{_CORE}:disable_dask_on_ray",
        "enable_dask_on_ray": f"{_CORE}:enable_dask_on_ray",
        "ray_dask_get": "zmesh.util.dask:get",
    },
    "ray.util.debug": {"log_once": f"{_CORE}:log_once"},
    "ray.util.multiprocessing": {
        "JoinableQueue": "multiprocessing:JoinableQueue",
        "TimeoutError": "multiprocessing:TimeoutError",
    },
    "ray.worker": _WORKER,
}

_DATASET_METHODS = (
    "iter_internal_ref_bundles",
    "mix",
    "repartition",
    "shuffle_batches",
    "stats",
    "streaming_train_test_split",
    "summary",
    "write_lance",
    "write_orc",
)
_REMOTE = {"_remote": f"{_CORE}:remote_with_options"}

# {Ray's module: {zmesh's class: {attribute: value}}}, registered when the module is imported. The class must declare
# each: a method or getter that it defines with `has_ray_variant`, and any other attribute with `has_ray_attributes`.
ATTRIBUTES: dict[str, dict[str, dict[str, str]]] = {
    "ray": {
        "zmesh:ObjectRef": {
            "_on_completed": f"{_CORE}:on_completed",
            "job_id": f"{_CORE}:ref_job_id",
            "task_id": f"{_CORE}:ref_task_id",
        },
        "zmesh.actor:ActorClass": {
            "__dir__": f"{_CORE}:actor_class_names",
            "__getattr__": f"{_CORE}:actor_class_attribute",
            "__ray_actor_class__": f"{_CORE}:PLAIN_CLASS",
            **_REMOTE,
        },
        "zmesh.actor:ActorMethod": _REMOTE,
        "zmesh.remote_function:RemoteFunction": _REMOTE,
        "zmesh.runtime_context:RuntimeContext": {
            "actor_id": f"{_CORE}:ACTOR_ID",
            "gcs_address": f"{_CORE}:GCS_ADDRESS",
            "get": f"{_CORE}:context_ids",
            "get_session_name": f"{_CORE}:session_name",
            "get_task_function_name": f"{_CORE}:task_function_name",
            "job_id": f"{_CORE}:JOB_ID",
            "node_id": f"{_CORE}:NODE_ID",
            "task_id": f"{_CORE}:TASK_ID",
            "worker": f"{_CORE}:WORKER",
        },
        "zmesh._api.connection:Context": {"dashboard_url": f"{_CORE}:NONE", "disconnect": f"{_CORE}:disconnect"},
    },
    "ray.data": {
        "zmesh.data.context:DataContext": {"retried_io_errors": f"{_CORE}:NOTHING"},
        "zmesh.data.dataset:Dataset": {
            "filter": f"{_EXPRESSIONS}:filter_rows",
            "get_internal_block_refs": "zmesh.data.dataset:Dataset.to_arrow_refs",
            "with_columns": f"{_EXPRESSIONS}:with_columns",
            **{name: f"{_DATASETS}:{name}" for name in _DATASET_METHODS},
        },
        "zmesh.data.datatype:DataType": {
            name: f"{_DATASETS}:{name}" for name in ("is_tensor_type", "tensor", "variable_shaped_tensor")
        },
    },
    "ray.train": {"zmesh._runs.checkpoints:Checkpoint": {"__repr__": f"{_CHECKPOINTS}:describe"}},
    "ray.tune": {
        "zmesh.tune:ExperimentAnalysis": {"get_best_trial": f"{_TUNE}:get_best_trial"},
        "zmesh.tune:ResultGrid": {"_experiment_analysis": f"{_TUNE}:ANALYSIS"},
        "zmesh.tune:Trainable": {"trial_id": f"{_TUNE}:trainable_id", "trial_name": f"{_TUNE}:trainable_name"},
        "zmesh.tune:Tuner": {"__init__": f"{_TUNE}:tuner_init"},
    },
}

_PRIVATE = "it is one of Ray's internals; use the public API"

# {how an absent name begins: what to use instead}. The longest match counts.
ADVICE = {
    "ray": "docs/reference/ray-api.md lists what to use instead; or run this program on Ray, without `zmesh as-ray`",
    "ray._": _PRIVATE,
    "ray.LoggingConfig": "configure the logger named zmesh",
    "ray.air.integrations": "log the results in a tune.Callback, or call the service's own client in the trainable",
    "ray.autoscaler": "start and stop nodes with `zmesh up`, `zmesh down` and `zmesh pool`",
    "ray.client": "use ray.init('HOST:PORT')",
    "ray.cpp_function": "zmesh supports only Python",
    "ray.data._": _PRIVATE,
    "ray.data.preprocessors.": "subclass ray.data.Preprocessor",
    "ray.data.from_": "use from_arrow() or from_pandas()",
    "ray.data.llm": "load the model in a class's __init__, and pass the class to map_batches",
    "ray.data.read_": "write a Datasource for read_datasource()",
    "ray.experimental.internal_kv": "keep the values in a named actor",
    "ray.java_": "zmesh supports only Python",
    "ray.rllib": "zmesh.rl provides PPO, APPO, IMPALA, DQN and SAC; see docs/libraries/rl.md",
    "ray.serve.llm": "serve the model in a deployment of your own",
    "ray.tune.schedulers.": "use ASHAScheduler, HyperBandScheduler, MedianStoppingRule or PopulationBasedTraining",
    "ray.tune.search.": "use OptunaSearch, or subclass Searcher",
    "ray.util.accelerators": 'give the model as a string, such as accelerator_type="A100"',
    "ray.util.connect": "use ray.init('HOST:PORT')",
    "ray.workflow": "pass ObjectRefs from task to task, and cache results with @ray.remote(memo=FOLDER)",
}
