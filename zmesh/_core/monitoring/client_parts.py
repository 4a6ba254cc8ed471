"""The components of a client that are read to answer monitoring queries."""

from zmesh._base.dataclass import dataclass
from zmesh._core.actors.caller import ActorCalls
from zmesh._core.monitoring.submission_times import SubmissionTimes
from zmesh._core.records import Specs
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.victim import Victim
from zmesh._core.waiting.reasons import Reasons


@dataclass(slots=True)
class ClientParts:
    """The components that hold the state of a client's tasks and actors."""

    tasks: OwnedTasks
    victim: Victim
    actors: ActorCalls
    reasons: Reasons
    times: SubmissionTimes
    specs: Specs
