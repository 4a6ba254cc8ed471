"""The search for queued tasks whose results will be combined."""

import pytest

from zmesh._core.records import WAITING, Inputs, Task
from zmesh._core.tasks.relatives import LEVELS_MAX, relatives_of


@pytest.mark.parametrize(("links", "is_found"), [(0, True), (LEVELS_MAX - 1, True), (LEVELS_MAX, False)])
def test_the_search_follows_a_chain_up_to_its_limit(links, is_found):
    dependents = {}

    def consumer(*deps):
        task = Task(0, None, None, 0)
        task.state, task.inputs = WAITING, Inputs(deps=list(deps))
        dependents.update({id(dep): {task: 1} for dep in deps})
        return task

    first, second = Task(0, None, None, 0), Task(1, None, None, 0)
    first.queued_in = second.queued_in = object()
    last = first
    for _ in range(links):
        last = consumer(last)
    consumer(last, second)
    assert relatives_of(first, 1, dependents, {}) == ([second] if is_found else [], b"")
