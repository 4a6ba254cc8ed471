"""The message that names the users of a resource, built from the replies of all nodes."""

from zmesh._core.scheduling.resource_users import (
    ACTOR,
    GROUP,
    LONG_S,
    NAMES_MAX,
    PARENT,
    TASK,
    describe,
    is_progressing,
)
from zmesh._wire.messages import UNIT

ME, OTHER = b"m" * 16, b"o" * 16
HOST = {"CPU": 2 * UNIT, "GPU": UNIT, "memory": 10**9 * 8 * UNIT, "disk": UNIT}


def explanation(needs: dict[str, int], *rows: list[object], hosts: int = 1) -> str:
    return describe(needs, [HOST] * hosts, [list(row) for row in rows], ME)


def test_tasks_and_actors_holding_a_resource_are_grouped_across_hosts_and_sorted_by_usage() -> None:
    rows = [
        [TASK, "f", ME, 7, 1, {"CPU": UNIT}, 3.0],
        [ACTOR, "A", ME, 7, 1, {"CPU": UNIT}, 0.0],
        [ACTOR, "A", ME, 0, 2, {"CPU": 2 * UNIT}, 0.0],
    ]
    text = explanation({"CPU": UNIT}, *rows, hosts=2)
    assert text.startswith("4 of 4 CPUs are held by actors A (3), tasks f (1, for 3 s). An actor holds them")
    many = [[TASK, f"f{index}", ME, 7, 1, {"CPU": UNIT}, 3.0] for index in range(NAMES_MAX + 2)]
    assert " and 2 others. " in explanation({"CPU": UNIT}, *many)


def test_scarcest_resource_is_reported_with_matching_advice() -> None:
    parent = [PARENT, "p", ME, 7, 1, {"GPU": UNIT}, 9.0]
    text = explanation({"CPU": UNIT, "GPU": UNIT}, [TASK, "f", ME, 7, 1, {"CPU": UNIT}, 1.0], parent)
    assert text.startswith("1 of 1 GPUs are held by tasks p (1, for 9 s, which wait themselves)")
    assert "not its GPUs" in text
    disk = [ACTOR, "D", OTHER, 12, 1, {"disk": UNIT}, 0.0]
    assert explanation({"disk": 1}, disk).startswith(
        "1 of 1 disk is held by actors D (1) of another program (pid 12). They are"
    )
    memory = [GROUP, "ab", b"", 0, 1, {"memory": 4 * 10**9 * UNIT}, 0.0]
    assert explanation({"memory": UNIT}, memory).startswith(
        "4 of 8 GB of memory are held by placement group ab. Run it in"
    )
    assert explanation({"CPU": UNIT}) == ""


def test_only_own_or_recently_started_tasks_count_as_progress() -> None:
    old, new = ([TASK, "f", ME, 7, 1, {"CPU": UNIT}, seconds] for seconds in (LONG_S + 1, 1.0))
    held = [ACTOR, "A", ME, 7, 1, {"CPU": UNIT}, 0.0]
    assert is_progressing({"CPU": UNIT}, [HOST], [old, new], OTHER)
    assert not is_progressing({"CPU": UNIT}, [HOST], [old, held], OTHER)
    assert is_progressing({"CPU": UNIT}, [HOST], [old, held], ME)
    assert not is_progressing({"CPU": UNIT}, [HOST], [], ME)
