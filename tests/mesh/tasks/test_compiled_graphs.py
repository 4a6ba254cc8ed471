"""Generated graphs of tasks and actor calls, compared with plain evaluation."""

import random

import pytest

import zmesh
from tests.until import HANGS_S
from zmesh.dag import InputNode, MultiOutputNode
from zmesh.exceptions import ActorDiedError, ConfigError

ACTORS = 3
DEAD = "dead"


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2):
        yield


def new_stage_class():
    class Stage:
        """Each result depends on all earlier calls and their order. Some calls fail, and some results are stored."""

        def __init__(self):
            self.state = 1

        def step(self, *values):
            numbers = [value if isinstance(value, int) else len(value) for value in values]
            self.state = hash((self.state, *numbers)) % 1000
            if self.state % 17 == 0:
                raise ValueError
            return bytes(100_000 + self.state) if self.state % 7 == 0 else self.state

    return Stage


def evaluate(stage, values):
    """Return the result of a call, or the set of the errors that it may raise. A dead actor is given as DEAD."""
    errors = {error for value in values if isinstance(value, set) for error in value}
    if stage is DEAD:
        return errors | {ActorDiedError}
    try:
        return errors or stage.step(*values)
    except ValueError:
        return {ValueError}


def check(calls):
    for ref, expected in calls:
        if isinstance(expected, set):
            with pytest.raises(tuple(expected)):
                zmesh.get(ref, timeout=HANGS_S)
        else:
            assert zmesh.get(ref, timeout=HANGS_S) == expected
    calls.clear()


@pytest.mark.parametrize("seed", range(6))
def test_a_compiled_graph_among_ordinary_calls_gives_the_results_of_plain_evaluation(seed):
    generator, stage_class = random.Random(seed), new_stage_class()
    stages = [stage_class() for _ in range(ACTORS)]
    actors = [zmesh.remote(stage_class).remote() for _ in range(ACTORS)]
    task = zmesh.remote(lambda *values: stage_class().step(*values))
    nodes, steps = [InputNode()], []  # a step is (the index of its actor or None, the indexes of its arguments)
    for _ in range(generator.randint(3, 8)):
        index = generator.choice([None, *range(ACTORS), *range(ACTORS)])
        sources = [len(nodes) - 1] if seed % 2 else generator.choices(range(len(nodes)), k=generator.randint(0, 3))
        target = task if index is None else actors[index].step
        nodes.append(target.bind(*(nodes[source] for source in sources)))
        steps.append((index, sources))
    graph = MultiOutputNode(nodes[1:]).experimental_compile()

    calls = []  # (ref, expected outcome)
    for number in range(60):
        values = [generator.choice([number, bytes(number), bytes(200_000)])]
        refs = graph.execute(values[0])
        for index, sources in steps:
            stage = stage_class() if index is None else stages[index]
            values.append(evaluate(stage, [values[source] for source in sources]))
        calls += zip(refs, values[1:], strict=True)
        if generator.random() < 0.4:
            index, (ref, value) = generator.randrange(ACTORS), generator.choice(calls)
            calls.append((actors[index].step.remote(ref), evaluate(stages[index], [value])))
        if number == 45 or generator.random() < 0.3:
            check(calls)
        if number == 45:
            index = generator.randrange(ACTORS)
            zmesh.kill(actors[index])
            stages[index] = DEAD

    graph.teardown()
    with pytest.raises(ConfigError, match="torn down"):
        graph.execute(0)
    calls += [(actor.step.remote(), evaluate(stage, [])) for actor, stage in zip(actors, stages, strict=True)]
    check(calls)
