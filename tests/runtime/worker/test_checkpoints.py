"""When the state of an actor is saved."""

from typing import Any

from zmesh._runtime.worker.checkpoints import Checkpoints


class Counter:
    """An actor."""

    count = 0

    def __zmesh_save__(self) -> int:
        return self.count


class States(list[Any]):
    """A store that has all states."""

    def save(self, name: str, state: Any) -> None:
        """Keep one more."""
        self.append(state)


def test_no_call_is_lost_after_the_host_has_said_that_it_leaves() -> None:
    counter, states = Counter(), States()
    checkpoints = Checkpoints(counter, states, "counter", 3600.0, lasts=True, quiet=True)
    checkpoints.called()
    assert states == []
    checkpoints.host_leaves()
    for counter.count in (1, 2):
        checkpoints.called()
    assert states == [0, 1, 2]
