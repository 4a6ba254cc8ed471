"""The parts of a client's core that monitoring reads."""

from zmesh._base.dataclass import dataclass
from zmesh._core.actors.caller import ActorCalls
from zmesh._core.monitoring.submission_times import SubmissionTimes
from zmesh._core.records import Specs
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.victim import Victim
from zmesh._core.waiting.reasons import Reasons


@dataclass(slots=True)
class ClientParts:
    """The sources of a client's reports on its tasks and actors."""

    tasks: OwnedTasks
    victim: Victim
    actors: ActorCalls
    reasons: Reasons
    times: SubmissionTimes
    specs: Specs
