"""The cached description of a program's loggers."""

import logging
import sys

import numpy as np

from zmesh._runtime.program import loggers


def test_a_handler_attribute_that_cannot_be_compared_invalidates_the_cache(monkeypatch):
    handler = logging.StreamHandler(sys.stderr)
    handler.counts = np.zeros(2)
    monkeypatch.setattr(logging.getLogger("snapshot"), "handlers", [handler])
    before = loggers.state()
    assert loggers.state() is before
    handler.counts = np.ones(2)
    after = loggers.state()
    assert after is not before
    assert after == before
