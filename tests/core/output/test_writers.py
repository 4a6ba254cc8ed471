"""The receiver of a result learns which workers have produced output before it."""

import pytest

from zmesh._core.output.writers import KNOWN_MAX, Writers

ME, OTHER, A, B = b"me", b"other", b"a", b"b"


def test_each_task_owner_is_notified_once_when_a_worker_writes_new_output() -> None:
    writers = Writers(ME)
    assert writers.news_for(A) == {}
    writers.note()
    assert writers.news_for(A) == {ME: 1}
    assert writers.news_for(A) == {}
    assert writers.news_for(B) == {ME: 1}
    writers.add([OTHER], [7])
    assert writers.news_for(B) == {OTHER: 7}
    writers.note()
    assert writers.news_for(A) == {OTHER: 7, ME: 2}


@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("count", [2, 3, 10])
def test_new_output_notification_does_not_loop_forever_in_a_cycle_of_actors(count, flushes):
    ring = [Writers(b"%d" % number) for number in range(count)]
    ring[0].note()
    messages = 0
    for _ in range(20):
        for actor, caller in zip(ring, ring[1:] + ring[:1], strict=True):
            if news := actor.news_for(caller.me):
                messages += 1
                caller.add(list(news), list(news.values()))
            if flushes:
                actor.take()
    assert messages == count


def test_worker_output_is_not_flushed_again_unless_it_may_have_changed():
    writers = Writers(ME)
    writers.add([A, B, OTHER], [2, 2, 2])
    writers.take()
    writers.add([A, B], [1, 2])
    assert not writers.unseen
    writers.add([A, B, OTHER], [2, 3])
    assert writers.take() == [B, OTHER]


def test_pending_output_flag_is_cleared_once_the_workers_to_flush_are_collected() -> None:
    writers = Writers(ME)
    writers.add([A, B], [1, 1])
    assert writers.unseen
    assert writers.take() == [A, B]
    assert not writers.unseen


def test_number_of_workers_tracked_for_output_flushing_is_bounded() -> None:
    writers = Writers(ME)
    for number in range(KNOWN_MAX + 1):
        writers.add([number.to_bytes(2, "big")], [1])
        writers.news_for(number.to_bytes(2, "big"))
    assert len(writers.take()) == KNOWN_MAX
    assert len(writers._versions) == KNOWN_MAX
    assert len(writers._last_sent) <= KNOWN_MAX
