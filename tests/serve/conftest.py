"""Fixtures for test modules whose tests share one mesh."""

from collections.abc import Iterator

import pytest

from zmesh import serve


@pytest.fixture
def delete_applications() -> Iterator[None]:
    """Delete the applications that a test has deployed, so that the next test starts without any."""
    yield
    for name in serve.status().applications:
        serve.delete(name)
