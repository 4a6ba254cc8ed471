"""`wait` and the helpers that are built on it."""

import asyncio
import calendar

import pytest

import zmesh as ray

pytestmark = [pytest.mark.usefixtures("ray_start"), pytest.mark.expects_warnings("session.dropped_work")]

YEARS = range(1890, 1926)


@ray.remote
def new_year(year):
    return year, calendar.weekday(year, 1, 1)


WEEKDAYS = [(year, calendar.weekday(year, 1, 1)) for year in YEARS]


@pytest.mark.parametrize("window", [1, 6, len(YEARS)])
def test_wait_moves_exactly_one_ref_out_of_a_window(window):
    unsent, in_flight, received = list(YEARS), [], []
    for _ in YEARS:
        while unsent and len(in_flight) < window:
            in_flight.append(new_year.remote(unsent.pop()))
        offered = list(in_flight)
        (ref,), in_flight = ray.wait(in_flight, num_returns=1)
        assert in_flight == [other for other in offered if other != ref]
        received.append(ray.get(ref))
    assert sorted(received) == WEEKDAYS


def test_a_wait_gives_up_after_its_timeout() -> None:
    @ray.remote
    class Never:
        async def come(self) -> None:
            await asyncio.Event().wait()

    never = Never.remote()
    refs = [never.come.remote(), new_year.remote(1900)]
    ready, rest = ray.wait(refs, num_returns=2, timeout=0.1)
    assert refs[0] in rest
    ready, rest = ray.wait(refs, num_returns=1)
    assert (ready, rest) == ([refs[1]], [refs[0]])
    with pytest.raises(ray.exceptions.GetTimeoutError):
        ray.get(refs, timeout=0)


def test_the_helpers_yield_every_result_once():
    refs = [new_year.remote(year) for year in YEARS]
    assert sorted(ray.util.as_completed(refs, chunk_size=5)) == WEEKDAYS
    assert set(ray.util.as_completed(refs, yield_obj_refs=True)) == set(refs)
    assert sorted(ray.util.map_unordered(new_year, YEARS, backpressure_size=4)) == WEEKDAYS
    assert sorted(ray.util.map_unordered(new_year, YEARS[:3], backpressure_size=None)) == WEEKDAYS[:3]
