"""Decides which agents act next, and when a multi-agent episode ends."""

from collections.abc import Collection, Mapping
from typing import Any

from zmesh.exceptions import EnvError

ALL = "__all__"
IDLE_STEPS_MAX = 10_000  # consecutive steps in which no agent acts


class Turns:
    """The agents of one episode.

    Args:
        possible: All agents that can appear.
        observed: The agents that `reset` returned observations for.

    Attributes:
        acting: The agents that were just observed and have not finished.
        is_over: Whether the episode has ended.
    """

    def __init__(self, possible: Collection[Any], observed: Collection[Any]) -> None:
        self._possible = possible
        self._live = dict.fromkeys(observed)
        self._finished: set[Any] = set()
        self._idle_steps = 0
        self.acting, self.is_over = list(observed), False

    def advance(
        self, observed: Collection[Any], terminated: Mapping[Any, Any], truncated: Mapping[Any, Any]
    ) -> dict[Any, bool]:
        """Process a step's result, and return {agent that has just finished: whether it reached a terminal state}.

        Raises:
            EnvError: The episode neither ends nor lets any agent act.
        """
        ends_all = bool(terminated.get(ALL) or truncated.get(ALL))
        if not ends_all:  # a finished agent respawns if it is observed and neither terminated nor truncated
            self._finished -= {agent for agent in observed if not (terminated.get(agent) or truncated.get(agent))}
        self._live |= {agent: None for agent in observed if agent not in self._finished}
        self._finished.update(agent for flags in (terminated, truncated) for agent in flags if flags[agent])
        ended = {
            agent: bool(terminated.get(agent) or (terminated.get(ALL) and not truncated.get(agent)))
            for agent in self._live
            if ends_all or agent in self._finished
        }
        for agent in ended:
            del self._live[agent]
        self.acting = [agent for agent in observed if agent in self._live]
        # An environment that reports "__all__" may still add agents after all current ones have finished.
        has_flag = ALL in terminated or ALL in truncated
        self.is_over = ends_all or (not self._live and (not has_flag or self._finished.issuperset(self._possible)))
        self._count_idle_step()
        return ended

    def _count_idle_step(self) -> None:
        self._idle_steps = 0 if self.acting or self.is_over else self._idle_steps + 1
        if self._idle_steps == IDLE_STEPS_MAX:
            raise EnvError(
                f"no unfinished agent has received an observation for {IDLE_STEPS_MAX:,} steps. To end the episode, "
                'set terminateds["__all__"]'
            )
