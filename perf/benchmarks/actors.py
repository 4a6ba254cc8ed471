"""Measures actor calls, streams from actors, and actor creation.

Calls are sequential, pipelined to a synchronous or an async actor, or sent from two tasks to two actors. The reference
is a raw echo of 64 bytes between a ROUTER and a DEALER in another process, over ipc. Streams are read item by item.
Actors are created all at once, and the clock stops when each has replied to one call; their memory is the total PSS of
the library's processes at that time. Libraries that need minutes for a thousand actors create fewer.
"""

import importlib
from collections.abc import Callable
from time import perf_counter
from typing import Any

from perf.support import harness
from perf.support.contenders import WORKERS, Contender
from perf.support.harness import Question
from perf.support.processes import total_pss
from perf.workloads import functions

NO_ACTORS = "it has no actors"
_NONE = dict.fromkeys(("ppe", "loky", "dask", "ipyparallel"), NO_ACTORS)
CALLS = Question(
    function="measure_calls",
    rows={
        "Actor call round trip, µs": ("p50_s", 1e6),
        "Actor calls/s": ("calls_per_s", 1),
        "Async actor calls/s": ("async_calls_per_s", 1),
        "Two tasks and two actors, calls/s": ("crossing_calls_per_s", 1),
    },
    parameters={"calls": 3000, "seconds_max": 3.0, "warm_up_s": 0.5, "burst": 20_000},
    quick={"calls": 300, "seconds_max": 1.0, "warm_up_s": 0.1, "burst": 2000},
    exclude=_NONE,
)
STREAMS = Question(
    function="measure_streams",
    rows={
        "Stream from an actor, items/s": ("items_per_s", 1),
        "Stream from an async actor, items/s": ("async_items_per_s", 1),
        "First item of a stream, µs": ("first_s", 1e6),
    },
    parameters={"items": 5000, "streams": 50},
    quick={"items": 500, "streams": 10},
    exclude=_NONE | {"raw": NO_ACTORS},
)
CREATION = Question(
    function="measure_creation",
    rows={"Actors created/s": ("actors_per_s", 1), "Memory of an idle actor, MiB": ("actor_bytes", 2**-20)},
    parameters={"actors": 1000},
    quick={"actors": 20},
    exclude=_NONE | {"raw": NO_ACTORS},
)


def measure_calls(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Take the time of calls one after the other; of actors also that of many at once."""
    with contender:
        if not contender.answers:
            return _times(lambda: contender.run(functions.nothing), parameters)
        api = importlib.import_module(contender.module)
        burst = parameters["burst"]
        plain, looping = api.remote(functions.Nothing).remote(), api.remote(functions.AsyncNothing).remote()
        api.get([plain.call.remote(), looping.call.remote()])
        figures = _times(lambda: api.get(plain.call.remote()), parameters)
        figures["calls_per_s"] = burst / _time(lambda: api.get([plain.call.remote() for _ in range(burst)]))
        api.get([looping.call.remote() for _ in range(burst // 10)])
        figures["async_calls_per_s"] = burst / _time(lambda: api.get([looping.call.remote() for _ in range(burst)]))
        both = [plain, api.remote(functions.Nothing).remote()]
        call_all = api.remote(functions.call_all)
        share = burst // WORKERS
        api.get([call_all.remote(contender.module, both, share // 10) for _ in range(WORKERS)])
        taken = _time(lambda: api.get([call_all.remote(contender.module, both, share) for _ in range(WORKERS)]))
        figures["crossing_calls_per_s"] = share * WORKERS / taken
        return figures


def measure_streams(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Read what a plain and an async actor yield, as it comes."""
    with contender:
        api = importlib.import_module(contender.module)
        figures = {}
        for prefix, cls in (("", functions.Nothing), ("async_", functions.AsyncNothing)):
            count = api.remote(cls).remote().count
            api.get([next(count.remote(10)) for _ in range(3)])
            firsts = [_time(lambda count=count: api.get(next(count.remote(1)))) for _ in range(parameters["streams"])]
            figures[f"{prefix}first_s"] = harness.quantile(firsts, 0.5)
            taken = _time(lambda count=count: [api.get(item) for item in count.remote(parameters["items"])])
            figures[f"{prefix}items_per_s"] = parameters["items"] / taken
        return figures


def measure_creation(contender: Contender, parameters: dict[str, Any]) -> dict[str, float]:
    """Make many actors."""
    with contender:
        api = importlib.import_module(contender.module)
        cls = api.remote(functions.Nothing)
        api.get(cls.remote().call.remote())
        count = max(10, int(parameters["actors"] * contender.actors_share))
        before = total_pss(contender.processes())
        started = perf_counter()
        actors = [cls.remote() for _ in range(count)]
        api.get([one.call.remote() for one in actors])
        rate = count / (perf_counter() - started)
        return {
            "actors": count,
            "actors_per_s": rate,
            "actor_bytes": (total_pss(contender.processes()) - before) / count,
        }


def _time(action: Callable[[], Any]) -> float:
    started = perf_counter()
    action()
    return perf_counter() - started


def _times(call: Callable[[], Any], parameters: dict[str, Any]) -> dict[str, float]:
    warm_until = perf_counter() + parameters["warm_up_s"]
    while perf_counter() < warm_until:
        call()
    times: list[float] = []
    end = perf_counter() + parameters["seconds_max"]
    while len(times) < parameters["calls"] and perf_counter() < end:
        times.append(_time(call))
    return {"p50_s": harness.quantile(times, 0.5), "p99_s": harness.quantile(times, 0.99)}


def main() -> None:
    """Ask all three, or one."""
    questions = {"calls": CALLS, "streams": STREAMS, "creation": CREATION}
    given = harness.parse(__doc__, only={"choices": list(questions), "help": "ask only this"})
    for name, question in questions.items():
        if given.only in (None, name):
            harness.ask(question, given)


if __name__ == "__main__":
    main()
