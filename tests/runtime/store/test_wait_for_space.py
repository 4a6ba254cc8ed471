"""Reading is retried for a limited time while the store is full."""

import pytest

from zmesh._runtime.store import wait_for_space
from zmesh._runtime.store.wait_for_space import retry_while_full
from zmesh.exceptions import StoreFullError, TaskError


class Failed(TaskError, StoreFullError):  # type: ignore[misc]  # TaskError is combined with the cause's type
    """The error of a task that raised StoreFullError."""


def test_read_is_retried_until_there_is_space(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(wait_for_space, "sleep", pauses.append)
    errors = [StoreFullError("full"), StoreFullError("full")]

    def attempt() -> str:
        if errors:
            raise errors.pop()
        return "value"

    assert retry_while_full(attempt) == "value"
    assert len(pauses) == 2
    assert all(wait_for_space.PAUSE_MIN_S <= pause <= wait_for_space.PAUSE_MAX_S for pause in pauses)


@pytest.mark.parametrize("error", [Failed("f raised"), ValueError("no")], ids=["task error", "unrelated error"])
def test_errors_other_than_a_full_store_are_raised_at_once(error: Exception) -> None:
    def attempt() -> None:
        raise error

    with pytest.raises(type(error)):
        retry_while_full(attempt)


def test_store_full_error_is_raised_after_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(wait_for_space, "monotonic", lambda: now[0])
    monkeypatch.setattr(wait_for_space, "sleep", lambda seconds: now.__setitem__(0, now[0] + seconds))

    def attempt() -> None:
        raise StoreFullError("full")

    with pytest.raises(StoreFullError):
        retry_while_full(attempt)
    assert now[0] >= wait_for_space.SPACE_TIMEOUT_S
