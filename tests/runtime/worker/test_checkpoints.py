"""When the state of an actor is saved."""

from typing import Any

from zmesh._runtime.worker.checkpoints import Checkpoints


class Counter:
    """An actor."""

    count = 0

    def __zmesh_save__(self) -> int:
        return self.count


class States(list[Any]):
    """A checkpoint store that keeps every state."""

    def save(self, name: str, state: Any) -> None:
        """Append a state."""
        self.append(state)


def test_actor_is_checkpointed_after_every_call_while_its_host_is_draining() -> None:
    counter, states = Counter(), States()
    checkpoints = Checkpoints(counter, states, "counter", 3600.0, is_persistent=True, is_sequential=True)
    checkpoints.call_finished()
    assert states == []
    checkpoints.host_leaves()
    for counter.count in (1, 2):
        checkpoints.call_finished()
    assert states == [0, 1, 2]
