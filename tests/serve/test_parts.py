"""What needs neither processes nor the extra packages: batches, numbers of replicas, options, files, inline apps."""

import asyncio
import logging
import pathlib
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner

import zmesh
from zmesh import serve
from zmesh.exceptions import ConfigError
from zmesh.serve import config, context, schema
from zmesh.serve._controller.autoscaling import Autoscaler
from zmesh.serve._controller.replica_set import HostContext, ReplicaSet
from zmesh.serve._routing import event_loop
from zmesh.serve._server.asgi_app import Lifespan
from zmesh.serve._server.forwarding import ForwardedRequest
from zmesh.serve.batching import batch_size_of
from zmesh.serve.config import AutoscalingConfig, DeploymentOptions
from zmesh.serve.context import ReplicaContext
from zmesh.serve.exceptions import RayServeException
from zmesh_cli.serve import shutdown


class Recorder:
    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.go_on = asyncio.Event()

    @serve.batch(max_batch_size=3)
    async def double(self, numbers: list[int]) -> list[Any]:
        self.batches.append(numbers)
        await self.go_on.wait()
        return [2 * number if number else ZeroDivisionError("none") for number in numbers]

    @serve.batch
    async def wrong(self, numbers: list[int]) -> list[int]:
        return numbers[1:]

    @serve.batch
    async def steps(self, numbers: list[int]) -> Any:
        for step in range(2):
            yield [number * step for number in numbers]


def test_a_lone_call_does_not_wait_and_the_others_gather_meanwhile() -> None:
    async def calls() -> None:
        one = Recorder()
        first = asyncio.create_task(one.double(1))
        while not one.batches:
            await asyncio.sleep(0)
        rest = [asyncio.create_task(one.double(number)) for number in (2, 3, 4, 5, 0)]
        await asyncio.sleep(0)
        gone = rest.pop(1)
        gone.cancel()
        one.go_on.set()
        found = await asyncio.gather(first, *rest, return_exceptions=True)
        assert found[:4] == [2, 4, 8, 10]
        assert isinstance(found[4], ZeroDivisionError)
        assert one.batches == [[1], [2, 4, 5], [0]]

    asyncio.run(calls())


async def echo_batch(numbers: list[int]) -> list[list[int]]:
    return [numbers] * len(numbers)


def test_a_batch_that_gets_full_waits_no_longer() -> None:
    batched = serve.batch(max_batch_size=2, batch_wait_timeout_s=3600)(echo_batch)

    async def scenario() -> None:
        first = asyncio.ensure_future(batched(1))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not first.done()
        assert await asyncio.wait_for(batched(2), 60) == await first == [1, 2]

    asyncio.run(scenario())


def test_calls_of_rounds_that_follow_each_other_are_one_batch() -> None:
    batched = serve.batch(max_batch_size=8)(echo_batch)

    async def later(number: int) -> list[int]:
        for _ in range(number // 2):
            await asyncio.sleep(0)
        return await batched(number)

    async def scenario() -> None:
        assert await asyncio.gather(*map(later, range(6))) == 6 * [[0, 1, 2, 3, 4, 5]]

    asyncio.run(scenario())


def test_a_list_of_another_length_is_an_error_for_each_caller() -> None:
    async def calls() -> None:
        one = Recorder()
        found = await asyncio.gather(one.wrong(1), one.wrong(2), return_exceptions=True)
        assert ["got 1 results for 2 calls" in str(error) for error in found] == [True, True]
        assert [step async for step in one.steps(5)] == [0, 5]

    asyncio.run(calls())


def test_replicas_come_at_once_and_go_late() -> None:
    load = Autoscaler(AutoscalingConfig(min_replicas=0, max_replicas=4, upscale_delay_s=1, downscale_delay_s=10))
    assert load.desired(0, 0.0) == (0, False), "nothing to do, nothing to look at"
    load.record("a", 1)
    assert load.desired(0, 0.0) == (1, True), "the first request does not wait for a delay"
    load.record("b", 99)
    assert load.desired(1, 0.1) == (1, True)
    assert load.desired(1, 1.2) == (4, True)
    load.record("a", 0)
    load.record("b", 3)
    assert load.desired(4, 2.0) == (4, True)
    load.forget("b")
    assert load.desired(4, 11.0) == (4, True)
    assert load.desired(4, 12.5) == (2, True), "the peak of the time counts"


def test_requests_that_waited_in_a_killed_process_count_for_a_while() -> None:
    load = Autoscaler(AutoscalingConfig(min_replicas=0, max_replicas=4, upscale_delay_s=0, downscale_delay_s=0))
    load.record("program", 8, until=10.0)
    assert load.desired(4, 10.0) == (4, True)
    assert load.desired(4, 10.1)[0] == 0


def at_once(**given: Any) -> Autoscaler:
    limits = {"min_replicas": 0, "max_replicas": 10, "target_ongoing_requests": 1}
    return Autoscaler(AutoscalingConfig(**limits, upscale_delay_s=0, downscale_delay_s=0, **given))


def test_the_load_is_the_mean_of_the_period_that_is_looked_back() -> None:
    load = at_once(look_back_period_s=10)
    load.record("a", 10)
    assert load.desired(0, 100.0) == (1, True), "the first request does not wait for the mean"
    assert [load.desired(1, now)[0] for now in (101.0, 105.0, 110.0, 200.0)] == [1, 5, 10, 10]
    load.forget("a")
    assert load.desired(10, 200.0) == (10, True), "the mean will fall"
    assert [load.desired(10, now)[0] for now in (205.0, 210.0)] == [5, 0]
    assert load.desired(0, 211.0) == (0, False)


def test_the_load_is_read_once_in_its_interval() -> None:
    load = at_once(metrics_interval_s=10)
    load.record("a", 2)
    assert load.desired(2, 0.0)[0] == 2
    load.record("a", 5)
    assert [load.desired(2, now)[0] for now in (9.0, 10.0)] == [2, 5]
    load.forget("a")
    assert [load.desired(5, now) for now in (19.0, 20.0)] == [(5, True), (0, True)]
    assert load.desired(0, 21.0) == (0, False)


def test_a_deployment_tells_its_options() -> None:
    @serve.deployment(user_config=3)
    class Model:
        pass

    assert (Model.num_replicas, Model.user_config, Model.options(num_replicas=2).num_replicas) == (1, 3, 2)
    with pytest.raises(AttributeError, match="no attribute or option 'url'"):
        _ = Model.url


def test_numbers_may_be_texts_as_in_the_arguments_of_a_command() -> None:
    scaling = {"max_replicas": "4", "target_num_ongoing_requests_per_replica": "1.5"}  # the name in older programs
    options = DeploymentOptions("7", max_ongoing_requests=3, autoscaling_config=scaling)  # type: ignore[arg-type]
    assert options.name == "7"
    assert options.autoscaling_config == AutoscalingConfig(max_replicas=4, target_ongoing_requests=1.5)
    assert serve.deployment(num_replicas="2")(Recorder).num_replicas == 2


def test_a_replica_says_who_it_is_as_in_ray() -> None:
    replica = ReplicaContext("shop", "Model", "Model#1").replica_id
    assert replica.unique_id == "Model#1"
    assert replica.deployment_id == ("Model", "shop")


def test_a_ref_that_a_method_returns_stays_a_ref() -> None:
    @serve.deployment
    class Storing:
        def plain(self) -> Any:
            return zmesh.put(1)

        async def later(self) -> Any:
            return zmesh.put(2)

    with zmesh.testing.mesh():
        handle = serve.run(Storing.bind())
        refs = [handle.plain.remote().result(), handle.later.remote().result()]
        assert zmesh.get(refs) == [1, 2]


def test_a_replica_that_has_ended_does_not_count_though_its_last_word_comes_late() -> None:
    async def successors() -> list[str]:
        return []

    options = DeploymentOptions("Model", autoscaling_config=AutoscalingConfig())
    site = HostContext("app", "host", None, None)
    group = ReplicaSet(site, (b"", [], []), options, serves_http=False, changed=list, successors=successors)
    group.report_load("Model#1", 4)
    group.report_load("a caller", 2)
    assert group.autoscaler is not None
    assert group.autoscaler.total(excluding="") == 2


def test_a_configuration_is_changed_in_a_copy_and_checked_when_it_is_used() -> None:
    two = AutoscalingConfig().copy(update={"min_replicas": 2})
    assert two.copy(update={"max_replicas": 3}) == AutoscalingConfig(min_replicas=2, max_replicas=3)
    with pytest.raises(ConfigError, match="max_replicas must be an integer of at least 2"):
        DeploymentOptions(autoscaling_config=two)


def test_an_automatic_number_of_replicas_has_its_own_defaults() -> None:
    for given in ({"target_ongoing_requests": 7}, AutoscalingConfig(target_ongoing_requests=7)):
        made = DeploymentOptions(num_replicas="auto", autoscaling_config=given).autoscaling_config  # type: ignore[arg-type]
        assert made == AutoscalingConfig(max_replicas=100, target_ongoing_requests=7)


def test_apps_run_inline() -> None:
    @serve.deployment
    class Inner:
        def add(self, a: int, b: int) -> int:
            return a + b

    @serve.deployment(user_config=3)
    class Outer:
        def __init__(self, inner: Any) -> None:
            self.inner = inner
            self.more = 0

        def reconfigure(self, more: int) -> None:
            self.more = more

        async def __call__(self, number: int) -> int:
            inner = self.inner.options(_by_reference=True)
            found: int = await inner.add.remote(self.inner.add.remote(number, 1), self.more)
            return found

    with zmesh.testing.mesh():
        handle = serve.run(Outer.bind(Inner.bind()))
        assert handle.remote(10).result() == 14
        assert serve.get_app_handle("default").remote(1).result() == 5
        assert serve.get_deployment_handle("Inner").add.remote("a", "b").result() == "ab"
        with pytest.raises(TypeError):
            serve.get_deployment_handle("Inner").add.remote("a", 1).result()
        serve.delete("default")
        with pytest.raises(RayServeException, match="application 'default' does not exist"):
            serve.get_app_handle("default")


def test_a_file_changes_options_of_what_a_module_binds(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "bakery.py").write_text(
        "from zmesh import serve\n"
        "@serve.deployment\nclass Oven:\n    def __init__(self, heat=1): self.heat = heat\n"
        "@serve.deployment\nclass Shop:\n    def __init__(self, oven): self.oven = oven\n"
        "app = Shop.bind(Oven.bind())\n"
        "def build(args: dict): return Oven.bind(int(args['heat']))\n"
        "class Heat:\n    def __init__(self, heat): self.heat = int(heat)\n"  # as much of pydantic as is needed
        "    @classmethod\n    def model_validate(cls, given): return cls(**given)\n"
        "def warm(arguments: Heat): return Oven.bind(arguments.heat + 1)\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    told: dict[str, Any] = schema.describe(["bakery:app"])
    assert [one["name"] for one in told["applications"][0]["deployments"]] == ["Shop", "Oven"]
    told["applications"][0]["deployments"][1]["num_replicas"] = 3
    _, (shop,) = schema.read(told)
    assert shop.target.args[0].deployment._options.num_replicas == 3
    _, (oven,) = schema.read({"applications": [{"import_path": "bakery:build", "args": {"heat": "7"}}]})
    assert oven.target.args == (7,)
    given = {"import_path": "bakery:warm", "args": {"heat": "7"}, "runtime_env": {"env_vars": {"A": "1"}}}
    _, (oven,) = schema.read({"proxy_location": "EveryNode", "applications": [given]})
    assert oven.target.args == (8,), "arguments become the pydantic model that the function names"
    assert oven.target.deployment._options.ray_actor_options == {"runtime_env": {"env_vars": {"A": "1"}}}
    listener = {
        "default": {"source": oven.target.source, "config": (0, ("/", {"Oven": oven.target.deployment._options}))}
    }
    assert schema.read(schema.running(listener, serve.HTTPOptions()))[1][0].target.args == (8,)
    told["applications"][0]["deployments"].append({"name": "Till"})
    for wrong, text in (
        (told, "has no deployment 'Till'"),
        ({"applications": [{"import_path": "bakery:nothing"}]}, "cannot import 'bakery:nothing'"),
        ({"applications": [{"path": "bakery:app"}]}, "unknown key 'path'"),
        ({"applications": [{"import_path": "bakery:warm", "args": {"heat": "hot"}}]}, "arguments: invalid literal"),
        ([], "must be a mapping"),
    ):
        with pytest.raises(ConfigError, match=text):
            schema.read(wrong)


@pytest.mark.parametrize("steps", [0, 1, 2, 100])
def test_the_app_of_a_client_of_another_host_hears_at_once_that_it_left(steps: int) -> None:
    """Also if it was about to send; its generator must not need a garbage collection."""
    over = []

    async def count() -> AsyncIterator[int]:
        try:
            while True:
                yield 1
                await asyncio.sleep(0)
        finally:
            over.append(True)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        async for number in kept:
            await send({"type": "http.response.body", "body": b"%d" % number, "more_body": True})

    async def leave() -> None:
        answers = ForwardedRequest(app, {}, {})
        await answers.next()
        for _ in range(steps):
            await asyncio.sleep(0)
        answers.close()
        await asyncio.wait([answers._task])

    kept = count()
    asyncio.run(asyncio.wait_for(leave(), 60))
    assert over


def live(app: Any) -> dict[str, Any]:
    """Start and end an app, and return its state."""

    async def steps() -> dict[str, Any]:
        lifespan = Lifespan(app)
        await lifespan.send_event("startup")
        await lifespan.send_event("shutdown")
        return lifespan.state

    return asyncio.run(steps())


def test_an_app_begins_and_ends_and_keeps_a_state() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        for event in ("startup", "shutdown"):
            scope["state"][event] = await receive()
            await send({"type": f"lifespan.{event}.complete"})

    assert live(app) == {event: {"type": f"lifespan.{event}"} for event in ("startup", "shutdown")}


def test_an_app_may_have_no_lifespan() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        assert scope["type"] == "http"

    assert live(app) == {}


def test_an_app_that_does_not_start_says_why() -> None:
    async def says(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "lifespan.startup.failed", "message": "no database"})

    async def raises(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        raise OSError("no database")

    async def is_cancelled(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        raise asyncio.CancelledError("no database")

    for app in (says, raises, is_cancelled):
        with pytest.raises(RayServeException, match=r"startup of the ASGI app failed: .*no database"):
            live(app)


def test_a_batch_has_calls_for_one_model_and_with_the_same_parameters() -> None:
    @serve.batch
    async def told(numbers: list[int], more: list[int] | None = None) -> list[Any]:
        return [(serve.get_multiplexed_model_id(), numbers, more)] * len(numbers)

    async def call(model_id: str, number: int, **more: int) -> Any:
        context.request.set(context.RequestContext(model_id=model_id))
        return await told(number, **more)

    async def calls() -> Any:
        return await asyncio.gather(call("a", 1), call("b", 2), call("a", 3), call("a", 4, more=5))

    assert asyncio.run(calls()) == [("a", [1, 3], None), ("b", [2], None), ("a", [1, 3], None), ("a", [4], [5])]


def test_a_full_batch_does_not_wait() -> None:
    @serve.batch(max_batch_size=2, batch_wait_timeout_s=1000)
    async def same(numbers: list[int]) -> list[int]:
        return numbers

    async def calls() -> Any:
        first = asyncio.create_task(same(1))
        for _ in range(5):
            await asyncio.sleep(0)
        return await asyncio.wait_for(asyncio.gather(first, same(2)), 5)

    assert asyncio.run(calls()) == [1, 2]


def test_a_call_whose_size_cannot_be_told_fails_alone() -> None:
    @serve.batch(batch_size_fn=sum)
    async def same(numbers: list[int]) -> list[int]:
        return numbers

    async def calls() -> Any:
        return await asyncio.wait_for(asyncio.gather(same(1), same("x"), same(2), return_exceptions=True), 5)

    first, wrong, last = asyncio.run(calls())
    assert (first, type(wrong), last) == (1, TypeError, 2)


def test_an_inherited_batch_counts_for_the_places_of_a_replica() -> None:
    assert batch_size_of(type("Heir", (Recorder,), {})) == 10


def test_a_plain_function_that_raises_stop_iteration_fails_its_request() -> None:
    with pytest.raises(RuntimeError, match="StopIteration"):
        asyncio.run(asyncio.wait_for(event_loop.in_thread(next, iter(())), 5))


def test_only_the_last_replica_has_the_delay_to_zero() -> None:
    load = Autoscaler(
        AutoscalingConfig(min_replicas=0, max_replicas=4, downscale_delay_s=1, downscale_to_zero_delay_s=100)
    )
    assert [load.desired(4, now)[0] for now in (0.0, 1.0)] == [4, 1]
    assert [load.desired(1, now)[0] for now in (1.0, 100.0, 101.0)] == [1, 1, 0]


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"name": 3}, "name must be a string"),
        ({"ray_actor_options": 3}, "ray_actor_options must be a dict"),
        ({"backpressure_config": {"retry_after_s": "soon"}}, "retry_after_s must be a non-negative number"),
        (
            {"autoscaling_config": {"initial_replicas": 3, "max_replicas": 2}},
            "max_replicas must be an integer of at least 3",
        ),
        ({"rolling_update_percentage": 20}, "greater than 0 and at most 1"),
        ({"autoscaling_config": {"look_back_period_s": 0}}, "look_back_period_s must be a number greater than 0"),
        ({"placement_group_strategy": "PACK"}, "requires placement_group_bundles"),
        ({"placement_group_bundles": [{"CPU": 1}], "placement_group_strategy": "TIGHT"}, "strategy must be one of"),
        ({"placement_group_bundles": [{"CPU": 1}], "ray_actor_options": {"num_cpus": 2}}, "not fit in bundle 0"),
    ],
)
def test_an_option_of_the_wrong_kind_is_named(given: dict[str, Any], told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        serve.deployment(Recorder, **given)


def test_shutdown_takes_the_flag_that_scripts_for_ray_give() -> None:
    assert CliRunner().invoke(shutdown, ["-y", "--help"]).exit_code == 0


def test_a_surge_is_accepted_with_one_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    warnings: list[str] = []
    monkeypatch.setattr(logging.getLogger("zmesh.serve"), "warning", lambda text, *args: warnings.append(text % args))
    config._warn_ignored.cache_clear()
    made = serve.deployment(max_surge_percent=None)(Recorder)
    assert not warnings
    made.options(max_surge_percent=20).options(max_surge_percent=0)
    assert ["max_surge_percent has no effect" in one for one in warnings] == [True]


def test_background_work_for_a_client_of_another_host_outlives_the_response():
    from zmesh.serve._server import forwarding

    async def main():
        finished = asyncio.Event()

        async def app(scope, receive, send):
            await send({"type": "http.response.body", "body": b""})
            await asyncio.sleep(0.05)
            finished.set()

        answers = forwarding.ForwardedRequest(app, {}, None)
        await answers.next()
        answers.close()
        await asyncio.wait_for(finished.wait(), 60)

    asyncio.run(main())


@pytest.mark.parametrize("configs", [[{"a": 1}, {"a": 2}, {"a": 3}], [{"a": 1, "b": 2}, {"a": 3}]])
def test_a_starting_replica_ends_with_the_latest_user_config(configs, monkeypatch):
    options = [DeploymentOptions("Model", user_config=value) for value in configs]
    site = HostContext("app", "host", None, None)
    group = ReplicaSet(site, (b"", [], []), options.pop(0), serves_http=False, changed=list, successors=list)
    state = {}

    async def reconfigure(value):
        state.update(value)
        if options:
            group.options = options.pop(0)

    async def start(listener, controller, value, path):
        state.clear()
        await reconfigure(value)

    actor = Mock(start=Mock(remote=start), reconfigure=Mock(remote=reconfigure))
    monkeypatch.setattr(group, "_create_actor", lambda *_: actor)
    monkeypatch.setattr(group, "_scheduling_strategy", lambda: (None, None))
    monkeypatch.setattr("zmesh.serve._controller.replica_set.ManagedReplica.kill", Mock())
    for name in ("_wait_for_process", "_watch", "_check"):
        monkeypatch.setattr(group, name, AsyncMock())
    asyncio.run(group._start())
    assert (state, len(group.replicas), len(group.running)) == ({"a": 3}, 1, 1)
