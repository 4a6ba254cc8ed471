"""Tasks, objects, actors, errors and the runtime context."""

from collections.abc import Iterator

import numpy as np
import pytest

import zmesh as ray


@pytest.fixture(autouse=True, scope="module")
def ray_start() -> Iterator[None]:
    with ray.init("local", num_cpus=2, include_dashboard=False, logging_level="ERROR", namespace="basics"):
        yield
    assert not ray.is_initialized()


@ray.remote
def to_seconds(clock):
    hours, minutes, seconds = map(int, clock.split(":"))
    return 3600 * hours + 60 * minutes + seconds


@ray.remote(num_returns=3)
def split_duration(seconds):
    return seconds // 3600, *divmod(seconds % 3600, 60)


def test_get_returns_values_in_the_order_of_its_refs():
    durations = {"2:00:35": 7235, "0:00:09": 9, "0:57:30": 3450}
    assert ray.get([to_seconds.remote(clock) for clock in durations]) == list(durations.values())


def test_a_remote_function_is_not_called_directly():
    with pytest.raises(TypeError, match=r"to_seconds\.remote\("):
        to_seconds("0:01:00")


def test_several_results_come_as_several_refs():
    hours, minutes, seconds = split_duration.remote(to_seconds.remote("1:75:08"))
    assert ray.get([seconds, minutes, hours]) == [8, 15, 2]
    assert ray.get(split_duration.options(num_returns=1).remote(3450)) == (0, 57, 30)


def test_an_array_is_passed_by_value_or_by_ref():
    @ray.remote
    def find_clicks(sound):
        return np.argwhere(sound).tolist()

    stereo = np.zeros((441_000, 2))
    stereo[17, 1] = stereo[440_999, 0] = 0.8
    stored = ray.put(stereo)
    assert isinstance(stored, ray.ObjectRef)
    assert np.array_equal(ray.get(stored), stereo)
    assert ray.get(find_clicks.remote(stored)) == [[17, 1], [440_999, 0]]
    assert ray.get(find_clicks.remote(stereo[:4410])) == [[17, 1]]


def test_only_refs_that_are_arguments_themselves_are_replaced_by_values():
    penalty = ray.put(20)

    @ray.remote
    def finish_time(start, laps):
        assert isinstance(start, int)
        assert all(isinstance(ref, ray.ObjectRef) for ref in [*laps, penalty])
        return start + sum(ray.get(laps)) + ray.get(penalty)

    assert ray.get(finish_time.remote(ray.put(1000), [ray.put(300), to_seconds.remote("0:05:04")])) == 1624


@ray.remote
class Document:
    def __init__(self, text):
        self.text = text

    def substitute(self, old, new):
        self.text = self.text.replace(old, new)

    def render(self):
        return self.text


def test_an_actor_applies_calls_to_its_state_in_order():
    document = Document.remote("cold")
    for old, new in [("cold", "cord"), ("cord", "card"), ("card", "ward"), ("ward", "warm")]:
        document.substitute.remote(old, new)
    assert ray.get(document.render.remote()) == "warm"


def test_a_handle_is_passed_to_tasks_and_found_by_its_name():
    @ray.remote
    def fill_in(form, field, value):
        ray.get(form.substitute.remote(f"<{field}>", value))

    form = Document.options(name="invitation", get_if_exists=True, num_cpus=0).remote("<what> at <when> in <where>")
    ray.get([fill_in.remote(form, *entry) for entry in {"what": "tea", "when": "five", "where": "Leith"}.items()])
    by_name = ray.get_actor("invitation", namespace="basics")
    assert ray.get(by_name.render.remote()) == "tea at five in Leith"
    assert ray.util.list_named_actors() == ["invitation"]
    with pytest.raises(ValueError, match="nobody"):
        ray.get_actor("nobody")
    ray.kill(form)
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(by_name.render.remote())


def test_a_program_looks_around() -> None:
    assert ray.cluster_resources()["CPU"] == 2
    assert ray.available_resources()["CPU"] <= 2
    assert [node["Alive"] for node in ray.nodes()] == [True]
    context = ray.get_runtime_context()
    assert context.get_node_id() == ray.nodes()[0]["NodeID"]
    assert context.get_task_id() is None
    assert context.namespace == "basics"


def test_an_error_keeps_its_class_and_reaches_dependent_tasks():
    unreadable = to_seconds.remote("noon")
    with pytest.raises(ValueError, match="noon") as raised:
        ray.get(unreadable)
    assert isinstance(raised.value, ray.exceptions.RayTaskError)
    assert isinstance(raised.value.cause, ValueError)
    with pytest.raises(ray.exceptions.RayTaskError, match="dusk"):
        ray.get(split_duration.options(num_returns=1).remote(to_seconds.remote("dusk")))
