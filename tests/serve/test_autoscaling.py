"""The autoscaling policy, driven by request counts and a simulated clock."""

from typing import Any

from zmesh.serve._controller.autoscaling import Autoscaler
from zmesh.serve.config import AutoscalingConfig


def test_upscaling_and_downscaling_wait_for_their_delays() -> None:
    autoscaler = Autoscaler(AutoscalingConfig(min_replicas=0, max_replicas=4, upscale_delay_s=1, downscale_delay_s=10))
    assert autoscaler.desired(0, 0.0) == (0, False), "an idle deployment needs no polling"
    autoscaler.record("a", 1)
    assert autoscaler.desired(0, 0.0) == (1, True), "the first request does not wait for a delay"
    autoscaler.record("b", 99)
    assert autoscaler.desired(1, 0.1) == (1, True)
    assert autoscaler.desired(1, 1.2) == (4, True)
    autoscaler.record("a", 0)
    autoscaler.record("b", 3)
    assert autoscaler.desired(4, 2.0) == (4, True)
    autoscaler.forget("b")
    assert autoscaler.desired(4, 11.0) == (4, True)
    assert autoscaler.desired(4, 12.5) == (2, True), "it scales down to the peak demand during the delay"


def test_the_load_report_of_a_killed_caller_expires() -> None:
    autoscaler = Autoscaler(AutoscalingConfig(min_replicas=0, max_replicas=4, upscale_delay_s=0, downscale_delay_s=0))
    autoscaler.record("program", 8, until=10.0)
    assert autoscaler.desired(4, 10.0) == (4, True)
    assert autoscaler.desired(4, 10.1)[0] == 0


def without_delays(**options: Any) -> Autoscaler:
    limits = {"min_replicas": 0, "max_replicas": 10, "target_ongoing_requests": 1}
    return Autoscaler(AutoscalingConfig(**limits, upscale_delay_s=0, downscale_delay_s=0, **options))


def test_the_load_is_averaged_over_the_look_back_period() -> None:
    autoscaler = without_delays(look_back_period_s=10)
    autoscaler.record("a", 10)
    assert autoscaler.desired(0, 100.0) == (1, True), "the first request does not wait for the mean"
    assert [autoscaler.desired(1, now)[0] for now in (101.0, 105.0, 110.0, 200.0)] == [1, 5, 10, 10]
    autoscaler.forget("a")
    assert autoscaler.desired(10, 200.0) == (10, True), "the mean will fall"
    assert [autoscaler.desired(10, now)[0] for now in (205.0, 210.0)] == [5, 0]
    assert autoscaler.desired(0, 211.0) == (0, False)


def test_the_load_is_sampled_once_per_metrics_interval() -> None:
    autoscaler = without_delays(metrics_interval_s=10)
    autoscaler.record("a", 2)
    assert autoscaler.desired(2, 0.0)[0] == 2
    autoscaler.record("a", 5)
    assert [autoscaler.desired(2, now)[0] for now in (9.0, 10.0)] == [2, 5]
    autoscaler.forget("a")
    assert [autoscaler.desired(5, now) for now in (19.0, 20.0)] == [(5, True), (0, True)]
    assert autoscaler.desired(0, 21.0) == (0, False)


def test_downscale_to_zero_delay_applies_only_to_the_last_replica() -> None:
    autoscaler = Autoscaler(
        AutoscalingConfig(min_replicas=0, max_replicas=4, downscale_delay_s=1, downscale_to_zero_delay_s=100)
    )
    assert [autoscaler.desired(4, now)[0] for now in (0.0, 1.0)] == [4, 1]
    assert [autoscaler.desired(1, now)[0] for now in (1.0, 100.0, 101.0)] == [1, 1, 0]
