"""Optuna's schema in `study.db`, so that `optuna.load_study` and optuna-dashboard can read a running experiment.

The tables that grow are views of zmesh's own tables, so nothing is written twice. Source: the schema of Optuna's
RDBStorage.
"""

import json
import math
import re
import sqlite3
from collections.abc import Iterator
from copy import copy
from math import inf
from typing import TYPE_CHECKING, Any

from zmesh._base.extras import missing_package
from zmesh._runs.metrics import lookup, score
from zmesh.tune._execution.session import elapsed_of, iteration_of, metrics_of, timestamp_of
from zmesh.tune.experiment import ERROR, PENDING, RUNNING, Trial
from zmesh.tune.search._variants import is_grid, parts
from zmesh.tune.search.sample import Categorical, Domain, Float, Function, Integer, Normal

if TYPE_CHECKING:
    import optuna

# Optuna's trial IDs are the trial numbers. Its other rows need unique IDs too, which the views derive from those.
TABLES = """
create table goal(number integer primary key, metric text, path text, direction text);
create table parameter(number integer primary key, name text, path text, choices text, distribution text);
create table version_info(version_info_id integer primary key, schema_version integer, library_version text);
insert into version_info values (1, 12, 'zmesh');
create table alembic_version(version_num text primary key);
insert into alembic_version values ('v3.2.0.a');
create table studies(study_id integer primary key, study_name text unique);
create table study_user_attributes(study_user_attribute_id integer primary key, study_id integer, key text,
    value_json text, unique(study_id, key));
create table study_system_attributes(study_system_attribute_id integer primary key, study_id integer, key text,
    value_json text, unique(study_id, key));
create table trial_system_attributes(trial_system_attribute_id integer primary key, trial_id integer, key text,
    value_json text, unique(trial_id, key));
create table trial_heartbeats(trial_heartbeat_id integer primary key, trial_id integer unique, heartbeat text);
create view study_directions as
    select number as study_direction_id, direction, 1 as study_id, number as objective from goal;
create view trials as
    select number as trial_id, number, 1 as study_id, outcome as state,
        strftime('%Y-%m-%d %H:%M:%f', begun, 'unixepoch', 'localtime') as datetime_start,
        strftime('%Y-%m-%d %H:%M:%f', ended, 'unixepoch', 'localtime') as datetime_complete
    from trial;
create view trial_params as
    select trial_id, param_id, param_name, distribution_json, param_value from (
        select trial.number as trial_id, trial.number * 1000 + parameter.number as param_id, name as param_name,
            distribution as distribution_json, case when choices is null then json_extract(config, parameter.path) else
            (select key from json_each(choices) where value is json_extract(config, parameter.path)) end as param_value
        from trial, parameter)
    where param_value is not null;
create view trial_values as
    select trial.number as trial_id, trial.number * 100 + key as trial_value_id, key as objective, value,
        'FINITE' as value_type from trial, json_each(trial.results);
create view trial_intermediate_values as
    select trial as trial_id, trial * 1000000 + iteration as trial_intermediate_value_id, iteration as step,
        case when json_valid(metrics) then json_extract(metrics, path) end as intermediate_value,
        case when json_valid(metrics) then 'FINITE' else 'NAN' end as intermediate_value_type
    from report, goal where goal.number = 0 and (select count(*) from goal) = 1;
create view trial_user_attributes as
    select trial.number as trial_id, trial.number * 100000 + id as trial_user_attribute_id, key,
        case when value in (9e999, -9e999) then 'null' else json_quote(value) end as value_json
    from trial, report, json_each(case when json_valid(metrics) then metrics else '{}' end)
    where report.trial = trial.number and report.iteration = trial.iterations;
"""

# A define-by-run function reveals its parameters one by one. Each keeps its number, also after a restore.
ADD_PARAMETER = (
    "insert or replace into parameter values ((select number from parameter where name = ?1), ?1, ?2, ?3, ?4)"
)


def _json_default(value: Any) -> Any:
    """Convert a value that JSON does not support: arrays become lists, and anything else becomes a string."""
    return value.tolist() if hasattr(value, "tolist") and not isinstance(value, type) else str(value)


def _abbreviate(value: Any) -> Any:
    """Convert a value as `_json_default` does, but abbreviate large arrays to their string form."""
    shape = getattr(value, "shape", ())
    return str(value) if isinstance(shape, tuple) and math.prod(shape) > MAX_ARRAY_ELEMENTS else _json_default(value)


MAX_ARRAY_ELEMENTS = 10_000  # larger arrays are abbreviated in a config's JSON; the pickled config is complete
text = json.JSONEncoder(default=_json_default, skipkeys=True).encode
_abbreviated_json = json.JSONEncoder(default=_abbreviate, skipkeys=True).encode
_STRING_OR_CONSTANT = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|Infinity|NaN')
_CONSTANTS = {"Infinity": "9e999", "NaN": "null"}  # SQLite rejects Python's non-standard JSON constants


def _to_strict_json(encoded: str) -> str:
    """Convert Python's JSON output to strict JSON that SQLite accepts."""
    if "Infinity" not in encoded and "NaN" not in encoded:
        return encoded
    return _STRING_OR_CONSTANT.sub(lambda match: _CONSTANTS.get(match[0], match[0]), encoded)


def config_text(config: Any) -> str:
    """Return the JSON of a config."""
    return _to_strict_json(_abbreviated_json(config))


def goal_rows(goals: tuple[tuple[str, str], ...]) -> list[tuple[Any, ...]]:
    """Return the rows of `goal`."""
    directions = {"min": "MINIMIZE", "max": "MAXIMIZE"}
    return [
        (number, metric, _json_path(metric.split("/")), directions[mode]) for number, (metric, mode) in enumerate(goals)
    ]


def parameter_rows(space: Any) -> list[tuple[Any, ...]]:
    """Return the rows of `parameter`: one for each domain or grid in a search space."""
    rows = []
    for number, (path, part) in enumerate(_sampled_parts(space)):
        if not isinstance(part, Function):
            name = "/".join(map(str, path))
            rows.append((number, name, _json_path(path), *_distribution(part)))
    return rows


def searcher_rows(searcher: Any) -> list[tuple[Any, ...]]:
    """Return the rows for ADD_PARAMETER if the searcher is an OptunaSearch with its own search space."""
    searcher = getattr(searcher, "searcher", searcher)  # unwraps a ConcurrencyLimiter
    distributions = getattr(searcher, "_own_distributions", None)
    if not distributions:
        return []
    from optuna.distributions import distribution_to_json

    return [
        (
            name,
            _json_path([name]),
            _to_strict_json(text(distribution.choices)) if hasattr(distribution, "choices") else None,
            distribution_to_json(distribution),
        )
        for name, distribution in distributions.items()
    ]


def _sampled_parts(space: Any) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield (path, part) for each domain and grid. For a choice with nested domains, yield the nested ones."""
    for path, part in parts(space):
        values = part.categories if isinstance(part, Categorical) else []
        if not any(list(parts(value)) for value in values):
            yield path, part
            continue
        leaves_by_path: dict[tuple[Any, ...], list[Any]] = {}
        for value in values:
            for leaf_path, leaf in _leaves(value, path):
                leaves_by_path.setdefault(leaf_path, []).append(leaf)
        for leaf_path, leaves in leaves_by_path.items():
            domain = _covering_domain(leaves)
            if domain is not None:
                yield leaf_path, domain


def _leaves(tree: Any, path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield (path, value) for each leaf of nested dicts."""
    if isinstance(tree, dict) and not is_grid(tree):
        for key, value in tree.items():
            yield from _leaves(value, (*path, key))
    else:
        yield path, tree


def _covering_domain(leaves: list[Any]) -> Domain | None:
    """Return one domain that covers what the alternatives of a choice have at one path, or None."""
    first = leaves[0]
    have_same_type = all(type(leaf) is type(first) for leaf in leaves)
    if have_same_type and isinstance(first, Float | Integer) and not isinstance(first, Normal):
        union = copy(first)
        union.lower, union.upper = min(leaf.lower for leaf in leaves), max(leaf.upper for leaf in leaves)
        return union
    values = [value for leaf in leaves for value in (leaf.categories if isinstance(leaf, Categorical) else [leaf])]
    if any(isinstance(value, Domain) for value in values):
        return None
    return Categorical(list({text(value): value for value in values}.values()))


def outcome(trial: Trial, goals: tuple[tuple[str, str], ...]) -> tuple[Any, ...]:
    """Return Optuna's view of a trial: (state, start time, end time, results as JSON or None, last iteration)."""
    rows = trial.rows
    started_at = timestamp_of(rows[0]) - elapsed_of(rows[0]) if rows else None
    last_iteration = iteration_of(rows[-1]) if rows else None
    if trial.status in (PENDING, RUNNING):
        return ("RUNNING" if trial.status == RUNNING else "WAITING"), started_at, None, None, last_iteration
    values = [lookup(metrics_of(rows[-1]), metric, None) if rows else None for metric, _ in goals]
    are_finite = bool(values) and all(score(value, "max") > -inf for value in values)
    failed = trial.status == ERROR or not are_finite
    state = "FAIL" if failed else "PRUNED" if trial.pruned else "COMPLETE"
    return (
        state,
        started_at,
        timestamp_of(rows[-1]) if rows else None,
        _to_strict_json(text(values)) if are_finite else None,
        last_iteration,
    )


def _json_path(keys: Any) -> str:
    """Return a path in the syntax of SQLite's JSON functions."""
    return "$" + "".join(f"[{key}]" if isinstance(key, int) else f'."{key}"' for key in keys)


def _distribution(part: Domain | dict[str, Any]) -> tuple[str | None, str]:
    """Return (choices, distribution) as JSON."""
    if is_grid(part) or isinstance(part, Categorical):
        values = part.categories if isinstance(part, Categorical) else part["grid_search"]  # type: ignore[index]
        labels = [value if isinstance(value, int | float | str | None) else text(value) for value in values]
        return _to_strict_json(text(values)), text(
            {"name": "CategoricalDistribution", "attributes": {"choices": labels}}
        )
    if isinstance(part, Integer):
        attributes = {"log": part.log, "step": 1 if part.log else part.q, "low": part.lower}
        return None, text({"name": "IntDistribution", "attributes": attributes | {"high": part.upper - (part.q == 1)}})
    low, high, log, step = -inf, inf, False, None
    if isinstance(part, Normal):
        low, high = part.mean - 10 * part.sd, part.mean + 10 * part.sd
    elif isinstance(part, Float):
        low, high, log, step = part.lower, part.upper, part.log, None if part.log else part.q
    bounds = {"step": step, "low": low, "high": high, "log": log}
    return None, text({"name": "FloatDistribution", "attributes": bounds})


def load_study(connection: sqlite3.Connection) -> "optuna.Study":
    """Load an experiment's database as an in-memory Optuna study.

    Raises:
        ConfigError: Optuna is not installed.
    """
    try:
        import optuna
    except ImportError:
        raise missing_package("to_optuna()", "Optuna") from None
    verbosity = optuna.logging.get_verbosity()
    optuna.logging.set_verbosity(optuna.logging.WARNING)  # Optuna logs each new study
    storage = None
    try:
        # Pass a connection instead of a URL, because SQLAlchemy 2.1 percent-decodes the path in a URL and 2.0 does not.
        storage = optuna.storages.RDBStorage("sqlite://", engine_kwargs={"creator": lambda: connection})
        study = optuna.load_study(study_name=None, storage=storage)
        memory = optuna.storages.InMemoryStorage()
        study_id = memory.create_new_study(study.directions, study.study_name)
        for trial in study.trials:  # `Study.add_trial` would reject the out-of-range values that PBT can produce
            memory.create_new_trial(study_id, trial)
        return optuna.load_study(study_name=study.study_name, storage=memory)
    finally:
        if storage is not None:
            storage.remove_session()
            storage.engine.dispose()
        optuna.logging.set_verbosity(verbosity)
