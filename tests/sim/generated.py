"""Random programs for the simulator, each with the results that it must give."""

import msgpack

from tests.sim.programs import Reader, program
from zmesh._core.records import Inputs
from zmesh._wire import messages as m

FAILS, IS_STORED, RUNS_AT_MOST_ONCE = "fails", "is stored", "runs at most once"


class Program:
    """Submits the work of one driver, and checks the results."""

    def __init__(self, sim, driver, rng):
        self.sim, self.driver, self.rng = sim, driver, rng
        self.expected = []  # (part of the program, entry, its value or one of the constants above)
        self.streams = []  # (reader, items)
        self.handles = []

    def generate(self):
        parts = self.wide, self.deep, self.graph, self.shapes, self.nested, self.stream, self.actor, self.unretried
        for part in self.rng.sample((*parts, self.doomed, self.spread), self.rng.randint(1, 4)):
            part()

    def _spec(self, name, cpus=1, constraints=(), **options):
        shape = ({"CPU": int(cpus * m.UNIT)} if cpus else {}) | dict.fromkeys(constraints, 1)
        return self.driver.core.new_spec(self.driver.peer, name, shape, **{"oom_retries": 3} | options)

    def _submit(self, spec, expected, kind="work", inputs=(), **fields):
        fields = {"seconds": self.rng.choice((0.0001, 0.01, 0.3)), "value": expected} | fields
        task = self.sim.submit(self.driver, spec, program(kind, **fields), Inputs(list(inputs)) if inputs else None)
        self.expected += [(spec.name, entry, expected) for entry in task.outputs or [task]]
        return task

    def wide(self):
        spec, seconds = self._spec("wide"), self.rng.choice((0.0001, 0.05, 0.5))
        for number in range(self.rng.choice((1, 10, 80))):
            self._submit(spec, number, seconds=seconds)

    def spread(self):
        spec = self._spec("spread", constraints=["spread"])
        for number in range(self.rng.choice((2, 20))):
            self._submit(spec, number)

    def deep(self):
        """A chain. In a long one an early task fails, which also keeps the simulation short."""
        spec, length = self._spec("deep"), self.rng.choice((5, 30, 1100))
        failing, inputs = self.rng.randrange(40), []
        for number in range(length):
            kind, expected = "raise" if number == failing else "work", number if number < failing else FAILS
            inputs = [self._submit(spec, expected, kind, inputs, seconds=0.01)]

    def graph(self):
        spec, tasks = self._spec("graph", max_retries=8), []
        for _ in range(self.rng.randint(3, 20)):
            tasks.append(self._submit(spec, IS_STORED, "big", self.rng.sample(tasks, min(len(tasks), 2))))

    def shapes(self):
        for number in range(self.rng.randint(2, 20)):
            cpus = self.rng.choice((0, 2, self.rng.randint(3, 20) / 10))
            self._submit(self._spec("shapes", cpus, priority=self.rng.randrange(2)), number)

    def nested(self):
        spec, children = self._spec("nested"), [program("work", value=number, seconds=0.05) for number in range(3)]
        for _ in range(self.rng.randint(1, 4)):
            self._submit(spec, [0, 1, 2], "nest", children=children)

    def unretried(self):
        spec = self._spec("unretried", max_retries=0)
        for _ in range(self.rng.randint(1, 15)):
            self._submit(spec, RUNS_AT_MOST_ONCE)

    def doomed(self):
        """Tasks that fail on every host or fit on none, and others that need their results."""
        spec = self._spec("doomed", self.rng.choice((1, 1, 99)), num_returns=self.rng.choice((1, 2)))
        for _ in range(self.rng.randint(1, 6)):
            task = self._submit(spec, FAILS, self.rng.choice(("die", "retry")), times=1000, seconds=0.01)
            self._submit(self._spec("dependent"), FAILS, inputs=task.outputs or [task])

    def stream(self):
        items, stored = self.rng.randint(0, 8), self.rng.random() < 0.5
        options = {"backpressure": self.rng.choice((0, 2))}
        spec = self._spec("stream", num_returns=-1, max_retries=8, options=options)
        task = self.sim.submit(self.driver, spec, program("stream", items=items, stored=stored, seconds=0.05))
        reader = Reader(self.sim, self.driver, task, self.rng.choice((0.05, 0.5)))
        self.streams.append((reader, ["stored"] * items if stored else list(range(items))))

    def actor(self):
        handle = self.sim.create(self.driver, program("actor"), restarts=6)
        self.handles.append(handle)
        for number in range(self.rng.randint(1, 20)):
            call = self.sim.call(self.driver, handle, program("work", value=number, seconds=0.1), retries=-1)
            self.expected.append(("actor", call, number))

    def unfinished(self):
        pending = {part for part, entry, _ in self.expected if entry.status == m.PENDING}
        return sorted(pending) + ["stream" for reader, _ in self.streams if not reader.ended]

    def check(self):
        for part, entry, expected in self.expected:
            outcome = f"wrong outcome of {part}: {entry.status} {entry.value}"
            if expected == RUNS_AT_MOST_ONCE:
                assert self.sim.started.get((self.driver.peer, entry.seq), 0) <= 1, f"{part} ran twice"
            elif expected == FAILS:
                assert entry.status in (m.FAILED, m.ERROR), outcome
            elif expected == IS_STORED:
                assert entry.status == m.STORED, outcome
            else:
                assert entry.status == m.INLINE, outcome
                value = msgpack.unpackb(entry.value)
                assert (value[0] if part == "actor" else value) == expected, outcome
        for reader, items in self.streams:
            assert (reader.seen, reader.failure) == (items, None), f"wrong outcome of stream: {reader.failure}"

    def release(self):
        for entry in [entry for _, entry, _ in self.expected] + self.handles:
            self.sim.drop(self.driver, entry)
