"""Who gets a result hears which workers wrote something by then."""

from zmesh._core.output.writers import KNOWN_MAX, Writers

ME, OTHER, A, B = b"me", b"other", b"a", b"b"


def test_every_victim_hears_once_of_each_time_something_was_written() -> None:
    writers = Writers(ME)
    assert writers.news_for(A) == []
    writers.note()
    assert writers.news_for(A) == [ME]
    assert writers.news_for(A) == []
    assert writers.news_for(B) == [ME]
    writers.add([OTHER])
    assert writers.news_for(B) == [OTHER]
    writers.note()
    assert writers.news_for(A) == [OTHER, ME]


def test_what_was_taken_is_seen() -> None:
    writers = Writers(ME)
    writers.add([A, B])
    assert writers.unseen
    assert writers.take() == [A, B]
    assert not writers.unseen


def test_only_what_can_matter_is_remembered() -> None:
    writers = Writers(ME)
    for number in range(KNOWN_MAX + 1):
        writers.add([number.to_bytes(2, "big")])
        writers.news_for(number.to_bytes(2, "big"))
    assert len(writers.take()) == KNOWN_MAX
    assert len(writers._told) <= KNOWN_MAX
