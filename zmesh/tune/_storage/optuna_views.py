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
from zmesh.tune._execution.session import elapsed_of, metrics_of
from zmesh.tune.experiment import ERROR, PENDING, RUNNING, Trial
from zmesh.tune.search._variants import is_grid, parts
from zmesh.tune.search.sample import Categorical, Domain, Float, Function, Integer, Normal

if TYPE_CHECKING:
    import optuna

# Optuna counts trials by their numbers, and its rows need IDs of their own.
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


def _brief(value: Any) -> Any:
    """Convert a value as `_json_default` does, but abbreviate large arrays to their string form."""
    shape = getattr(value, "shape", ())
    return str(value) if isinstance(shape, tuple) and math.prod(shape) > NUMBERS_MAX else _json_default(value)


NUMBERS_MAX = 10_000  # larger arrays are abbreviated in a config's JSON; the pickled config is complete
text = json.JSONEncoder(default=_json_default, skipkeys=True).encode
_brief_text = json.JSONEncoder(default=_brief, skipkeys=True).encode
_STRING_OR_CONSTANT = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|Infinity|NaN')
_CONSTANTS = {"Infinity": "9e999", "NaN": "null"}  # Python's own spellings are not JSON, and SQLite refuses them


def _strict(encoded: str) -> str:
    """Convert Python's JSON output to strict JSON that SQLite accepts."""
    if "Infinity" not in encoded and "NaN" not in encoded:
        return encoded
    return _STRING_OR_CONSTANT.sub(lambda found: _CONSTANTS.get(found[0], found[0]), encoded)


def config_text(config: Any) -> str:
    """Return the JSON of a config."""
    return _strict(_brief_text(config))


def goal_rows(goals: tuple[tuple[str, str], ...]) -> list[tuple[Any, ...]]:
    """Return the rows of `goal`."""
    ways = {"min": "MINIMIZE", "max": "MAXIMIZE"}
    return [(number, metric, _path(metric.split("/")), ways[mode]) for number, (metric, mode) in enumerate(goals)]


def parameter_rows(space: Any) -> list[tuple[Any, ...]]:
    """Return the rows of `parameter`: one for each domain or grid in a search space."""
    found = []
    for number, (path, part) in enumerate(_sampled_parts(space)):
        if not isinstance(part, Function):
            name = "/".join(map(str, path))
            found.append((number, name, _path(path), *_distribution(part)))
    return found


def searcher_rows(searcher: Any) -> list[tuple[Any, ...]]:
    """Return the rows for ADD_PARAMETER of a space that an OptunaSearch has of its own, if it is one."""
    own = getattr(getattr(searcher, "searcher", searcher), "_own_distributions", None)  # it may be in a limiter
    if not own:
        return []
    from optuna.distributions import distribution_to_json

    return [
        (
            name,
            _path([name]),
            _strict(text(one.choices)) if hasattr(one, "choices") else None,
            distribution_to_json(one),
        )
        for name, one in own.items()
    ]


def _sampled_parts(space: Any) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield (path, part) for each domain and grid. For a choice with nested domains, yield the nested ones."""
    for path, part in parts(space):
        values = part.categories if isinstance(part, Categorical) else []
        if not any(list(parts(value)) for value in values):
            yield path, part
            continue
        inside: dict[tuple[Any, ...], list[Any]] = {}
        for value in values:
            for at, one in _leaves(value, path):
                inside.setdefault(at, []).append(one)
        for at, found in inside.items():
            joined = _joined(found)
            if joined is not None:
                yield at, joined


def _leaves(tree: Any, path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield (path, value) for each leaf of nested dicts."""
    if isinstance(tree, dict) and not is_grid(tree):
        for key, value in tree.items():
            yield from _leaves(value, (*path, key))
    else:
        yield path, tree


def _joined(found: list[Any]) -> Domain | None:
    """Return one domain that covers what the alternatives of a choice have at one path, or None."""
    first = found[0]
    is_one_kind = all(type(one) is type(first) for one in found)
    if is_one_kind and isinstance(first, Float | Integer) and not isinstance(first, Normal):
        joined = copy(first)
        joined.lower, joined.upper = min(one.lower for one in found), max(one.upper for one in found)
        return joined
    values = [value for one in found for value in (one.categories if isinstance(one, Categorical) else [one])]
    if any(isinstance(value, Domain) for value in values):
        return None
    return Categorical(list({text(value): value for value in values}.values()))


def outcome(trial: Trial, goals: tuple[tuple[str, str], ...]) -> tuple[Any, ...]:
    """Return Optuna's view of a trial: (state, start time, end time, results as JSON or None, last iteration)."""
    rows = trial.rows
    begun = rows[0][1] - elapsed_of(rows[0]) if rows else None
    last = rows[-1][0] if rows else None
    if trial.status in (PENDING, RUNNING):
        return ("RUNNING" if trial.status == RUNNING else "WAITING"), begun, None, None, last
    values = [lookup(metrics_of(rows[-1]), metric, None) if rows else None for metric, _ in goals]
    is_whole = bool(values) and all(score(value, "max") > -inf for value in values)
    failed = trial.status == ERROR or not is_whole
    state = "FAIL" if failed else "PRUNED" if trial.pruned else "COMPLETE"
    return state, begun, rows[-1][1] if rows else None, _strict(text(values)) if is_whole else None, last


def _path(keys: Any) -> str:
    """Return a path in the syntax of SQLite's JSON functions."""
    return "$" + "".join(f"[{key}]" if isinstance(key, int) else f'."{key}"' for key in keys)


def _distribution(part: Domain | dict[str, Any]) -> tuple[str | None, str]:
    """Return (choices, distribution) as JSON."""
    if is_grid(part) or isinstance(part, Categorical):
        values = part.categories if isinstance(part, Categorical) else part["grid_search"]  # type: ignore[index]
        shown = [value if isinstance(value, int | float | str | None) else text(value) for value in values]
        return _strict(text(values)), text({"name": "CategoricalDistribution", "attributes": {"choices": shown}})
    if isinstance(part, Integer):
        facts = {"log": part.log, "step": 1 if part.log else part.q, "low": part.lower}
        return None, text({"name": "IntDistribution", "attributes": facts | {"high": part.upper - (part.q == 1)}})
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
    before = optuna.logging.get_verbosity()
    optuna.logging.set_verbosity(optuna.logging.WARNING)  # Optuna logs each new study
    storage = None
    try:
        # Not by URL: SQLAlchemy 2.1 decodes the path in it, and 2.0 does not.
        storage = optuna.storages.RDBStorage("sqlite://", engine_kwargs={"creator": lambda: connection})
        study = optuna.load_study(study_name=None, storage=storage)
        memory = optuna.storages.InMemoryStorage()
        number = memory.create_new_study(study.directions, study.study_name)
        for trial in study.trials:  # `add_trial` refuses values that have left their range, as in a population
            memory.create_new_trial(number, trial)
        return optuna.load_study(study_name=study.study_name, storage=memory)
    finally:
        if storage is not None:
            storage.remove_session()
            storage.engine.dispose()
        optuna.logging.set_verbosity(before)
