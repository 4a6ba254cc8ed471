"""The autoscaling policy, driven by request counts and a simulated clock."""

from typing import Any

from zmesh.serve._controller.autoscaling import Autoscaler
from zmesh.serve.config import AutoscalingConfig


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


def test_only_the_last_replica_has_the_delay_to_zero() -> None:
    load = Autoscaler(
        AutoscalingConfig(min_replicas=0, max_replicas=4, downscale_delay_s=1, downscale_to_zero_delay_s=100)
    )
    assert [load.desired(4, now)[0] for now in (0.0, 1.0)] == [4, 1]
    assert [load.desired(1, now)[0] for now in (1.0, 100.0, 101.0)] == [1, 1, 0]
