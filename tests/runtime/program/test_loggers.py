"""The cached logging state of a program follows every change."""

import io
import logging
import random

from zmesh._runtime.program import loggers


def test_cached_logging_config_matches_a_fresh_snapshot_after_random_changes(monkeypatch):
    rng = random.Random(0)
    monkeypatch.setattr(logging.root.manager, "loggerDict", {})
    streams = [io.StringIO(), io.StringIO()]
    handlers = [logging.StreamHandler(stream) for stream in streams]
    changes = [
        lambda logger, handler: logger.setLevel(rng.randrange(50)),
        lambda logger, handler: setattr(logger, "propagate", not logger.propagate),
        lambda logger, handler: logger.addHandler(handler),
        lambda logger, handler: logger.removeHandler(handler),
        lambda logger, handler: logger.addFilter(bool),
        lambda logger, handler: logger.removeFilter(bool),
    ]
    for _ in range(500):
        rng.choice(changes)(logging.getLogger(".".join(rng.choices("ab", k=rng.randint(1, 3)))), rng.choice(handlers))
        assert loggers.state() == loggers._Snapshot().state
    assert loggers.state() is loggers.state()
