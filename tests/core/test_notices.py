"""A program reports the notices that its node sends about suspended workers and broken links."""

from zmesh._core.waiting.stalls import NOTICE_INTERVAL_S, Stalls
from zmesh._wire.messages.waiting import Notice


def test_the_same_notice_is_reported_again_only_after_an_interval():
    effects = []
    stalls = Stalls(effects, timers=None, reasons=None, unresolved=list, others=list)
    for text, now in (("a", 0), ("b", 1), ("a", NOTICE_INTERVAL_S - 1), ("a", NOTICE_INTERVAL_S)):
        stalls.handles[Notice](stalls, b"node", Notice(text), now)
    assert [effect.text for effect in effects] == [f"still waiting: {text}" for text in "aba"]
