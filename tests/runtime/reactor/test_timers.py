"""The deadline that the reactor reads from the timers."""

from zmesh._core.timers import Timers


def test_earliest_deadline_is_updated_as_timers_are_set_cancelled_and_fired() -> None:
    timers = Timers()
    tokens = [timers.set(deadline, lambda now: None) for deadline in (3.0, 1.0, 2.0)]
    seen = [timers.soonest_s]
    timers.cancel(tokens[1])
    seen.append(timers.soonest_s)
    for now in (2.0, 3.0):
        timers.tick(now)
        seen.append(timers.soonest_s)
    assert seen == [1.0, 2.0, 3.0, float("inf")]
