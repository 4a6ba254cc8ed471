from zmesh._core.store.recycled_segments import SPARE_S, STALE_S, RecycledSegments
from zmesh._core.timers import Timers


class Rig:
    """RecycledSegments with a limit of 100 bytes, and a record of the dropped segments."""

    def __init__(self) -> None:
        self.timers = Timers()
        self.dropped: list[int] = []
        self.spare_segments = RecycledSegments(self.timers, 100, self.dropped.append)


def test_spare_segment_is_reused_only_for_the_same_size() -> None:
    rig = Rig()
    assert rig.spare_segments.keep(1, 40, 0.0)
    assert rig.spare_segments.keep(2, 60, 0.0)
    assert rig.spare_segments.take(50) is None
    assert rig.spare_segments.take(60) == 2
    assert rig.spare_segments.take(60) is None
    assert 1 in rig.spare_segments
    assert 2 not in rig.spare_segments


def test_spare_segments_are_limited_in_total_size() -> None:
    rig = Rig()
    assert rig.spare_segments.keep(1, 60, 0.0)
    assert not rig.spare_segments.keep(2, 101, 0.0)
    assert rig.spare_segments.keep(3, 30, 0.0)
    assert rig.spare_segments.keep(4, 70, 0.0)
    assert rig.dropped == [1]
    assert [rig.spare_segments.take(size) for size in (60, 101, 30, 70)] == [None, None, 3, 4]


def test_unused_segments_expire_oldest_first() -> None:
    rig = Rig()
    rig.spare_segments.keep(1, 10, 0.0)
    rig.spare_segments.keep(2, 10, 20.0)
    rig.timers.tick(SPARE_S - 0.1)
    assert rig.dropped == []
    rig.timers.tick(SPARE_S)
    assert rig.dropped == [1]
    rig.timers.tick(SPARE_S + 20.0)
    assert rig.dropped == [1, 2]
    assert rig.timers.next_deadline() is None
    rig.spare_segments.keep(3, 100, 100.0)
    rig.timers.tick(100.0 + SPARE_S)
    assert rig.dropped == [1, 2, 3]


def test_reused_segment_does_not_expire() -> None:
    rig = Rig()
    rig.spare_segments.keep(1, 10, 0.0)
    rig.spare_segments.take(10)
    rig.spare_segments.keep(2, 10, 10.0)
    rig.timers.tick(SPARE_S)
    assert rig.dropped == []
    rig.timers.tick(SPARE_S + 10.0)
    assert rig.dropped == [2]


def test_only_stale_segments_make_up_for_a_new_one() -> None:
    rig = Rig()
    for segment in (1, 2, 3):
        rig.spare_segments.keep(segment, 10, 0.0)
    rig.spare_segments.keep(4, 10, 0.5)
    rig.spare_segments.make_up_for(15, STALE_S - 0.1)
    assert rig.dropped == []
    rig.spare_segments.make_up_for(15, STALE_S)
    assert rig.dropped == [1, 2]
    rig.spare_segments.make_up_for(50, STALE_S)
    assert rig.dropped == [1, 2, 3]


def test_clear_drops_all_segments() -> None:
    rig = Rig()
    for segment in (1, 2, 3):
        rig.spare_segments.keep(segment, 10, 0.0)
    rig.spare_segments.drop(2)
    rig.spare_segments.clear()
    assert rig.dropped == [2, 1, 3]
    assert rig.spare_segments.keep(4, 100, 0.0)


def test_clearing_the_segment_cache_is_reentrant() -> None:
    dropped: list[int] = []

    def drop(segment: int) -> None:
        dropped.append(segment)
        spare_segments.clear()

    spare_segments = RecycledSegments(Timers(), 100, drop)
    for segment in (1, 2, 3):
        assert spare_segments.keep(segment, 10, 0.0)
    spare_segments.clear()
    assert dropped == [1, 2, 3]
