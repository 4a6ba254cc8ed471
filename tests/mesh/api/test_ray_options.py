"""Ray's options, settings and helpers: the supported ones work, and the others are rejected with a hint."""

import functools
import io
import logging
import os
import pathlib
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.until import until
from zmesh.exceptions import ConfigError, TaskUnschedulableError
from zmesh.util import deregister_serializer, inspect_serializability, map_unordered, register_serializer
from zmesh.util.scheduling_strategies import (
    DoesNotExist,
    In,
    NodeLabelSchedulingStrategy,
    NotIn,
    PlacementGroupSchedulingStrategy,
)


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    zmesh.init(
        "local",
        num_cpus=2,
        labels={"zone": "a"},
        resources={"accelerator_type:L4": 1},
        runtime_env={"env_vars": {"A": "job", "B": "job"}},
    )
    yield
    zmesh.shutdown()


@zmesh.remote
class Inspector:
    def variables(self) -> tuple[str | None, str | None]:
        return os.environ.get("A"), os.environ.get("B")

    def module(self) -> str:
        import extra_of_actor

        return str(extra_of_actor.WORD)

    def environment(self) -> dict[str, Any]:
        return zmesh.get_runtime_context().runtime_env

    def child(self) -> tuple[str | None, str | None]:
        return zmesh.get(variables_of_task.remote())


@zmesh.remote(num_cpus=0.5)
def assigned_resources() -> dict[str, float]:
    return zmesh.get_runtime_context().get_assigned_resources()


@zmesh.remote
def variables_of_task() -> tuple[str | None, str | None]:
    return os.environ.get("A"), os.environ.get("B")


def test_an_actors_runtime_env_is_merged_over_the_job_runtime_env() -> None:
    plain = Inspector.remote()
    other = Inspector.options(runtime_env={"env_vars": {"A": "actor"}}).remote()
    assert zmesh.get([plain.variables.remote(), other.variables.remote()]) == [("job", "job"), ("actor", "job")]
    assert zmesh.get(other.environment.remote())["env_vars"] == {"A": "actor", "B": "job"}
    assert zmesh.get(other.child.remote()) == ("actor", "job")


def test_options_accept_numpy_scalars():
    assigned = zmesh.remote(lambda: zmesh.get_runtime_context().get_assigned_resources())
    options = {"num_cpus": np.float32(0.5), "memory": np.int64(1000), "resources": {"accelerator_type:L4": np.uint8(1)}}
    ref = assigned.options(priority=np.int8(3), **options).remote()
    assert zmesh.get(ref) == {"CPU": 0.5, "memory": 1000, "accelerator_type:L4": 1}
    with pytest.raises(ConfigError, match="memory must be a number"):
        assigned.options(memory=np.ones(1))

    @zmesh.remote
    class Pair:
        def both(self):
            return 1, 2

    pair = Pair.remote()
    assert zmesh.get(pair.both.options(max_task_retries=np.int64(1), num_returns=np.int8(2)).remote()) == [1, 2]


def test_functions_with_the_same_name_count_their_calls_separately():
    first = zmesh.remote(max_calls=2, num_cpus=2)(lambda: (os.getpid(), 1))
    second = zmesh.remote(max_calls=2, num_cpus=2)(lambda: (os.getpid(), 2))
    assert len({zmesh.get(function.remote())[0] for function in (first, second, first)}) == 1


def test_py_modules_of_an_actor_work_when_a_task_creates_it(tmp_path: pathlib.Path) -> None:
    (tmp_path / "extra_of_actor.py").write_text("WORD = 'here'\n")
    actor = Inspector.options(runtime_env={"py_modules": [str(tmp_path / "extra_of_actor.py")]})

    @zmesh.remote
    def make(cls: Any) -> str:
        return str(zmesh.get(cls.remote().module.remote()))

    assert zmesh.get(actor.remote().module.remote()) == "here"
    assert zmesh.get(make.remote(actor)) == "here"


def test_a_task_with_a_label_selector_is_schedulable_only_if_a_node_matches() -> None:
    here = variables_of_task.options(label_selector={"zone": "a"})
    assert zmesh.get(here.options(scheduling_strategy="SPREAD").remote()) == ("job", "job")
    assert zmesh.get(Inspector.options(label_selector={"zone": "a"}).remote().variables.remote()) == ("job", "job")
    with pytest.raises(TaskUnschedulableError):
        zmesh.get(variables_of_task.options(label_selector={"zone": "b"}).remote())
    assert zmesh.get(assigned_resources.options(label_selector={"zone": "a"}).remote()) == {"CPU": 0.5}, (
        "a label is no resource"
    )
    assert zmesh.get_runtime_context().get_node_labels() == {"zone": "a"}
    assert zmesh.nodes()[0]["Labels"] == {"zone": "a"}


@pytest.mark.parametrize("selector", [{"zone": "in(b, a)"}, {"zone": "!b"}, {"zone": "!in(b,c)"}, {"color": "!red"}])
def test_a_label_selector_supports_set_membership_and_negation(selector: Any) -> None:
    assert zmesh.get(variables_of_task.options(label_selector=selector).remote()) == ("job", "job")
    assert zmesh.get(Inspector.options(label_selector=selector).remote().variables.remote()) == ("job", "job")


def test_task_is_unschedulable_if_no_node_matches_its_selector_for_every_operator() -> None:
    refs = [variables_of_task.options(label_selector={"zone": text}).remote() for text in ("in(b,c)", "!a", "!in(a,b)")]
    refs.append(
        variables_of_task.options(
            scheduling_strategy=NodeLabelSchedulingStrategy({"zone": DoesNotExist(), "color": NotIn("red")})
        ).remote()
    )
    for ref, message in zip(refs, ("zone in", "zone not in", "zone not in", "lack of a label zone"), strict=True):
        with pytest.raises(TaskUnschedulableError, match=message):
            zmesh.get(ref)


def test_node_label_scheduling_supports_membership_and_absence_operators() -> None:
    for hard in ({"zone": In("b", "a")}, {"zone": NotIn("b")}, {"color": DoesNotExist()}):
        strategy = NodeLabelSchedulingStrategy(hard)
        assert zmesh.get(variables_of_task.options(scheduling_strategy=strategy).remote()) == ("job", "job")
    for wrong in ({"zone": 1}, {"zone": In()}, {"zo=ne": "a"}, {"zone": NotIn("a,b")}, ["zone"]):
        with pytest.raises(ConfigError, match=r"label|hard="):
            NodeLabelSchedulingStrategy(wrong)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "selector", [{"zone": ""}, {"zone": "in()"}, {"zone": "!!a"}, {"zone": "in(a"}, {"zone": 1}, ["z"]]
)
def test_an_invalid_label_selector_is_rejected(selector: Any) -> None:
    with pytest.raises(ConfigError, match="label_selector"):
        variables_of_task.options(label_selector=selector)


def test_a_label_selector_is_refused_in_a_placement_group() -> None:
    group = zmesh.util.placement_group([{"CPU": 1}])
    with pytest.raises(ConfigError, match="placement group"):
        variables_of_task.options(
            label_selector={"zone": "a"}, scheduling_strategy=PlacementGroupSchedulingStrategy(group)
        )
    zmesh.util.remove_placement_group(group)


def test_fallback_strategies_are_tried_in_order() -> None:
    wanted = [{"label_selector": {"zone": "in(a,d)"}}, {"label_selector": {"zone": "c"}}]
    options: Any = {"label_selector": {"zone": "b"}, "fallback_strategy": wanted}
    refs = [variables_of_task.options(**options).remote() for _ in range(3)]
    actor = Inspector.options(**options).remote()
    assert zmesh.get([*refs, actor.variables.remote()], timeout=60) == [("job", "job")] * 4
    group = zmesh.util.placement_group([{"CPU": 1}])
    for wrong in (
        {"fallback_strategy": {"label_selector": {"zone": "a"}}},
        {"fallback_strategy": [{"num_cpus": 1}]},
        {"fallback_strategy": [{"label_selector": {"zone": 1}}]},
        {"fallback_strategy": wanted, "scheduling_strategy": PlacementGroupSchedulingStrategy(group)},
    ):
        with pytest.raises(ConfigError, match=r"fallback_strategy|label_selector"):
            variables_of_task.options(**wrong)
    zmesh.util.remove_placement_group(group)


def test_an_accelerator_type_is_exposed_as_a_node_resource() -> None:
    here = variables_of_task.options(accelerator_type="L4", num_gpus=0)
    assert zmesh.get([here.remote() for _ in range(3)]) == [("job", "job")] * 3
    actor = Inspector.options(accelerator_type="L4").remote()
    assert zmesh.get(actor.variables.remote()) == ("job", "job")
    assert zmesh.cluster_resources()["accelerator_type:L4"] == 1.0
    with pytest.raises(TaskUnschedulableError, match="accelerator_type:A100"):
        zmesh.get(variables_of_task.options(accelerator_type="A100").remote())
    for wrong in ("", 1, "a@b"):
        with pytest.raises(ConfigError, match="accelerator_type"):
            Inspector.options(accelerator_type=wrong)


def test_an_option_set_to_none_uses_its_default() -> None:
    task = variables_of_task.options(num_cpus=None, num_gpus=None, memory=None, resources=None, max_retries=None)
    assert zmesh.get(task.options(name=None, retry_exceptions=None).remote()) == ("job", "job")
    actor = Inspector.options(num_cpus=None, num_gpus=None, max_restarts=None, max_task_retries=None, name=None)
    assert zmesh.get(actor.remote().variables.remote()) == ("job", "job")


@pytest.mark.parametrize(
    ("option", "text"),
    [
        ("placement_group", "must be a PlacementGroup"),
        ("object_store_memory", "omit it"),
        ("numcpus", "valid options"),
    ],
)
def test_unsupported_options_suggest_an_alternative(option: str, text: str) -> None:
    for target in (variables_of_task.options, Inspector.options, zmesh.remote):
        with pytest.raises(ConfigError, match=text):
            target(**{option: 1})


def test_unsupported_init_settings_suggest_an_alternative() -> None:
    zmesh.shutdown()
    for setting, text in {
        "dashboard_port": r"zmesh\.dashboard",
        "local_mode": "local=True",
        "object_spilling_directory": "use spill_directory",
        "nonsense": "lists all settings",
    }.items():
        with pytest.raises(ConfigError, match=text):
            zmesh.init("local", **{setting: True})
    with pytest.raises(ConfigError, match="labels"):
        zmesh.init("local", labels={"zone": 1})  # type: ignore[dict-item]
    with pytest.raises(ConfigError, match="logging_level"):
        zmesh.init("local", logging_level="LOUD")
    before = logging.getLogger("zmesh").level
    zmesh.init("local", num_cpus=2, include_dashboard=False, dashboard_port=None, logging_level=logging.ERROR)
    assert logging.getLogger("zmesh").level == logging.ERROR
    logging.getLogger("zmesh").setLevel(before)


@pytest.mark.parametrize("name", ["workflow", "java_function", "rllib"])
def test_unsupported_attributes_suggest_an_alternative(name: str) -> None:
    with pytest.raises(AttributeError, match=f"{name}': "):
        getattr(zmesh, name)
    with pytest.raises(AttributeError, match=r"no attribute 'gett'$"):
        zmesh.gett  # noqa: B018


def test_the_method_decorator_needs_no_parentheses() -> None:
    class Plain:
        @zmesh.method
        def one(self) -> int:
            return 1

        @zmesh.method()
        def two(self) -> int:
            return 2

    actor = zmesh.remote(Plain).remote()
    assert zmesh.get([actor.one.remote(), actor.two.remote()]) == [1, 2]
    with pytest.raises(TypeError):
        zmesh.method(2)


def test_invalid_constructor_arguments_are_rejected_at_submission() -> None:
    class Made:
        def __init__(self, value: int, *, name: str = "") -> None:
            self.value = value

        def get(self) -> int:
            return self.value

    actor = zmesh.remote(Made)
    for args, kwargs in (((), {}), ((1, 2), {}), ((1,), {"nam": ""})):
        with pytest.raises(TypeError, match=r"Made\.remote\(\): "):
            actor.remote(*args, **kwargs)
    assert zmesh.get(actor.remote(zmesh.put(3), name="three").get.remote()) == 3

    def with_seven(init: Any) -> Any:
        return functools.wraps(init)(lambda self, **keywords: init(self, 7, **keywords))

    decorated = zmesh.remote(type("Decorated", (Made,), {"__init__": with_seven(Made.__init__)}))
    assert zmesh.get(decorated.remote(name="seven").get.remote()) == 7
    unknown = zmesh.remote(type("Unknown", (dict,), {}))  # a builtin has no signature to check
    assert zmesh.get(unknown.remote(a=1).get.remote("a")) == 1


def test_an_async_function_cannot_be_a_task() -> None:
    async def function() -> None:
        pass

    with pytest.raises(ConfigError, match="async function"):
        zmesh.remote(function)


def test_a_threaded_call_can_check_whether_it_was_cancelled() -> None:
    @zmesh.remote(max_concurrency=2)
    class Patient:
        def __init__(self) -> None:
            self.inside = threading.Event()

        def run(self) -> str:
            self.inside.set()
            assert until(lambda: zmesh.get_runtime_context().is_canceled())
            return "stopped early"

        def wait_inside(self) -> bool:
            return self.inside.wait(60)

    actor = Patient.remote()
    ref = actor.run.remote()
    assert zmesh.get(actor.wait_inside.remote())
    zmesh.cancel(ref)
    assert zmesh.get(ref) == "stopped early"
    assert not zmesh.get_runtime_context().is_canceled()


class Locked:
    def __init__(self, value: int) -> None:
        self.value = value
        self.lock = threading.Lock()


def test_a_custom_serializer_is_used_until_deregistered() -> None:
    @zmesh.remote
    def value_of(locked: Locked) -> int:
        return locked.value

    with pytest.raises(zmesh.exceptions.SerializationError):
        value_of.remote(Locked(1))
    register_serializer(Locked, serializer=lambda locked: locked.value, deserializer=Locked)
    assert zmesh.get(value_of.remote(Locked(2))) == 2
    assert zmesh.get(zmesh.put([Locked(3)]))[0].value == 3
    deregister_serializer(Locked)
    deregister_serializer(Locked)
    with pytest.raises(zmesh.exceptions.SerializationError):
        value_of.remote(Locked(1))


def test_inspect_serializability_names_the_unserializable_object() -> None:
    out = io.StringIO()
    fine, failures = inspect_serializability(Locked(1), name="model", print_file=out)
    assert not fine
    assert [failure.name for failure in failures] == ["model.lock"]
    assert "model.lock" in out.getvalue()
    assert inspect_serializability(len, print_file=out) == (True, set())


def test_map_unordered_requires_a_remote_function_and_positive_sizes() -> None:
    for keywords in ({"backpressure_size": 0}, {"chunk_size": 0}):
        with pytest.raises(ConfigError):
            next(map_unordered(variables_of_task, [], **keywords))
    with pytest.raises(ConfigError, match="remote function"):
        next(map_unordered(len, []))  # type: ignore[arg-type]


def test_wait_accepts_streams_and_validates_its_arguments() -> None:
    @zmesh.remote
    def items() -> Iterator[int]:
        yield 1

    stream = items.remote()
    with pytest.raises(ConfigError, match="unique"):
        zmesh.wait([stream, stream])
    with pytest.raises(ConfigError, match="num_returns"):
        zmesh.wait([stream], num_returns=2)
    with pytest.raises(TypeError):
        zmesh.wait([stream, 1])
    assert zmesh.wait([stream, zmesh.put(1)], num_returns=2, timeout=60)[1] == []
    assert stream.next_ready()
    assert not stream.is_finished()
    zmesh.get(list(stream))
    assert zmesh.wait([stream]) == ([stream], [])
    assert stream.next_ready()
    assert stream.is_finished()


def test_dropping_a_streaming_generator_frees_its_worker() -> None:
    @zmesh.remote(generator_backpressure=2)
    def items() -> Iterator[int]:
        yield from range(20)

    stream = items.remote()
    next(stream)
    with pytest.raises(TypeError):
        items.remote(stream)
    with pytest.raises(TypeError):
        zmesh.get(stream)
    del stream
    assert until(lambda: "attached" not in [w["state"] for w in zmesh.status()["workers"] if w["executing"]])


def test_an_actor_in_a_removed_placement_group_raises_a_specific_error() -> None:
    group = zmesh.util.placement_group([{"CPU": 1}])
    actor = Inspector.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group)).remote()
    zmesh.get(actor.variables.remote())
    zmesh.util.remove_placement_group(group)
    with pytest.raises(zmesh.exceptions.ActorPlacementGroupRemovedError):
        zmesh.get([actor.variables.remote() for _ in range(10_000)])  # some calls may succeed before it is killed


def test_local_mode_supports_waiting_for_streams_and_actor_runtime_envs(tmp_path: pathlib.Path) -> None:
    zmesh.shutdown()
    with zmesh.init(local=True):

        @zmesh.remote
        def items() -> Iterator[int]:
            yield 1

        stream = items.remote()
        assert zmesh.wait([stream]) == ([stream], [])
        actor = Inspector.options(runtime_env={"env_vars": {"A": "actor"}}).remote()
        assert zmesh.get(actor.variables.remote()) == ("actor", None)
    zmesh.init("local", num_cpus=2)


def test_an_accelerator_type_that_no_node_can_have_is_refused() -> None:
    with pytest.raises(ConfigError, match="RTX-A6000"):
        variables_of_task.options(accelerator_type="RTX A6000")
