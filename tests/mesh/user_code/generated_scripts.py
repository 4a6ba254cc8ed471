"""Generates small scripts from seeds, runs them as `__main__`, and compares zmesh with a reference.

    python generated_scripts.py readers|pools|forked-readers|forked-pools FIRST_SEED COUNT [ROUTE...]

prints the source of each script whose results differ, and exits with 1 if there is one.

A *readers* script has functions that read its state in many ways, and changes that state between calls. The reference
is the same call in the script's own process. A *pools* script has an initializer and calls that write the state in the
worker. The reference is ProcessPoolExecutor. The *forked* kinds run each script in a new process without a mesh,
so that its pools fork their workers.
"""

import os
import random
import sys

PRELUDE = """
import concurrent.futures, dataclasses, functools, multiprocessing, tempfile
import numpy, zmesh
from zmesh.util.multiprocessing import Pool

@zmesh.remote
def apply(function):
    return function(0)

@zmesh.remote
def apply_nested(refs):
    return zmesh.get(refs[0])(0)

@zmesh.remote
def produce(value):
    yield value

@zmesh.remote(num_cpus=0)
class Applier:
    def apply(self, function):
        return function(0)
    def apply_nested(self, refs):
        return zmesh.get(refs[0])(0)
    def echo(self, value):
        return value

@zmesh.remote(num_cpus=0)
class AsyncApplier:
    def __init__(self, refs):
        self.refs = refs
    async def apply(self):
        return (await self.refs[0])(0)

echo = zmesh.remote(lambda value: value)
store = zmesh.remote(lambda value: [zmesh.put(value)])
delegate = zmesh.remote(lambda refs: zmesh.get(apply.remote(refs[0])))
ask = zmesh.remote(lambda actor, value: zmesh.get(actor.echo.remote(value)))

def in_joblib(function):
    import joblib
    from zmesh.util.joblib import register
    register()
    return joblib.Parallel(2, backend="zmesh")([joblib.delayed(function)(0)])[0]

def in_data(function):
    import zmesh.data
    return zmesh.data.range(1).map(lambda row: {"result": function(0)}).take_all()[0]["result"]

def in_tune(function):
    from zmesh import tune
    with tempfile.TemporaryDirectory() as folder:
        run = tune.RunConfig(storage_path=folder, verbose=0)
        return tune.Tuner(lambda config: {"result": function(0)}, run_config=run).fit()[0].metrics["result"]

def later(future):
    return future.result

def later_ref(ref):
    return lambda: zmesh.get(ref)

zmesh.init(num_cpus=1)
applier, executor, pool = Applier.remote(), zmesh.Executor(1), Pool(1)
"""

FORKED_PRELUDE = """
import concurrent.futures, dataclasses, functools, multiprocessing
import numpy, zmesh
from zmesh.util.multiprocessing import Pool

def later(future):
    return future.result

def call(function):
    return function(0)

executor, pool = zmesh.Executor(1), Pool(2)
"""

# {kind of state: (definition, expression that reads it, statements that change it)}; N is its number, V a value.
STATES = {
    "global": ("xN = V", "xN", ["xN = V"]),
    "dict": ("xN = {'a': V, 'b': 0}", "xN", ["xN['a'] = V", "xN = {'a': V, 'b': 0}", "xN['a'] = xN.pop('a')"]),
    "nested": ("xN = ([{'a': V}],)", "xN", ["xN[0][0]['a'] = V", "xN[0].append(V)"]),
    "long list": ("xN = [0] * 3000 + [V]", "xN[-1]", ["xN[-1] = V"]),
    "array": ("xN = numpy.zeros(200_000)", "float(xN[-1])", ["xN[-1] = V"]),
    "class attribute": ("class CN:\n    a = V", "CN.a", ["CN.a = V"]),
    "list of a class": ("class CN:\n    a = [V]", "CN().a", ["CN.a[0] = V", "CN.a = [V]"]),
    "inherited": ("class BN:\n    a = V\nclass CN(BN):\n    a = V", "(BN.a, CN.a)", ["BN.a = V", "CN.a = V"]),
    "new attribute": ("class CN:\n    pass", "getattr(CN, 'a', None)", ["CN.a = V", "CN.a = V; del CN.a"]),
    "instance": ("@dataclasses.dataclass\nclass CN:\n    a: object\nxN = CN(V)", "xN.a", ["xN.a = V", "xN = CN(V)"]),
    "bound method": (
        "class CN:\n    def read(self):\n        return self.a\noN = CN()\noN.a = V\nxN = oN.read",
        "xN()",
        ["oN.a = V"],
    ),
    "partial": ("oN = [V]\nxN = functools.partial(list, oN)", "xN()", ["oN[0] = V"]),
    "default": ("oN = [V]\ndef xN(a=oN):\n    return a", "xN()", ["oN[0] = V", "xN.__defaults__ = (V,)"]),
    "keyword default": ("oN = [V]\ndef xN(*, a=oN):\n    return a", "xN()", ["oN[0] = V"]),
    "function attribute": ("def xN():\n    return xN.a\nxN.a = V", "xN()", ["xN.a = V"]),
    "closure": (
        "def mN(a):\n    def change(b):\n        nonlocal a\n        a = b\n    return lambda: a, change\n"
        "xN, sN = mN(V)",
        "xN()",
        ["sN(V)"],
    ),
    "redefined function": ("def xN():\n    return V", "xN()", ["def xN():\n    return V", "xN = lambda: V"]),
    "replaced method": ("class CN:\n    def read(self):\n        return V", "CN().read()", ["CN.read = lambda _: V"]),
}
VALUES = ("1", "2", "3", "1.0", "True")

# {kind of callable: definition of fN}; BODY is an expression.
CALLABLES = {
    "function": "def fN(_):\n    return BODY",
    "lambda": "fN = lambda _: BODY",
    "closure": "def gN():\n    return lambda _: BODY\nfN = gN()",
    "partial": "def gN(own, _):\n    return repr((own, BODY))\npN = [1]\nfN = functools.partial(gN, pN)",
    "object": "class KN:\n    def __call__(self, _):\n        return repr((self.own, BODY))\nfN = KN()\n"
    "pN = fN.own = [1]",
    "bound method": "class KN:\n    def run(self, _):\n        return repr((self.own, BODY))\nfN = KN().run\n"
    "pN = fN.__self__.own = [1]",
    "static method": "class KN:\n    @staticmethod\n    def run(_):\n        return BODY\nfN = KN.run",
    "class method": "class KN:\n    @classmethod\n    def run(cls, _):\n        return BODY\nfN = KN.run",
}

# {route: expression for a function that returns the result}. The script keeps changing its state before it calls that.
ROUTES = {
    "task": "later_ref(tN.remote(0))",
    "task with options": "later_ref(tN.options(name='other').remote(0))",
    "task that calls it": "later_ref(uN.remote())",
    "argument": "later_ref(apply.remote(fN))",
    "actor": "later_ref(AN.remote().run.remote())",
    "argument of a method": "later_ref(applier.apply.remote(fN))",
    "map": "list(zmesh.map(fN, [0])).pop",
    "Executor.submit": "later(executor.submit(fN, 0))",
    "Executor.map": "executor.map(fN, [0]).__next__",
    "Pool.apply_async": "pool.apply_async(fN, [0]).get",
    "Pool.imap": "pool.imap(fN, [0]).__next__",
}
FORKED_ROUTES = (
    *(route for name, route in ROUTES.items() if name.startswith(("Executor", "Pool"))),
    "pool.map(fN, [0] * 9).pop",
    "[executor.submit(call, fN).result()].pop",  # an argument is pickled later, so the script must wait
)
LIBRARIES = {"joblib": "[in_joblib(fN)].pop", "data": "[in_data(fN)].pop", "tune": "[in_tune(fN)].pop"}
REMOTES = """tN = zmesh.remote(fN)
uN = zmesh.remote(lambda: fN(0))
@zmesh.remote(num_cpus=0)
class AN:
    def run(self):
        return fN(0)
class SN:
    def __call__(self, _):
        return fN(0)
def localN():
    class Local:
        def __call__(self, _):
            return fN(0)
    return Local
LN = localN()
storedN = SOURCE
outerN, returnedN = zmesh.put([storedN]), echo.remote([storedN])
vN = zmesh.remote(lambda: zmesh.get(storedN)(0))
@zmesh.remote(num_cpus=0)
class GN:
    def run(self):
        return zmesh.get(storedN)(0)"""

# Expressions for a ref to an instance of the class SN, and the routes on which that ref reaches a call.
SOURCES = (
    "zmesh.put(SN())",
    "next(produce.remote(SN()))",
    "echo.remote(zmesh.remote(lambda: SN()).remote())",
)
# The script does not update these for actors, and only warns if the class is large.
SOURCES_FOR_TASKS = (
    "applier.echo.remote(SN())",
    "echo.remote(applier.echo.remote(SN()))",
    "ask.remote(applier, SN())",
    "zmesh.get(store.remote(SN()))[0]",
    "zmesh.get(echo.remote([zmesh.put(SN())]))[0]",
)
REF_ROUTES = (
    "apply.remote(storedN)",
    "apply.remote(function=echo.remote(storedN))",
    "applier.apply.remote(storedN)",
    "vN.remote()",
    "GN.remote().run.remote()",
    *(
        call.replace("REFS", refs)
        for call in (
            "apply_nested.remote(REFS)",
            "applier.apply_nested.remote(REFS)",
            "delegate.remote(REFS)",
            "AsyncApplier.remote(REFS).apply.remote()",
        )
        for refs in ("[storedN]", "outerN", "returnedN")
    ),
)


def fill(template, number, rng):
    parts = template.replace("N", number).replace(f"{number}one", "None").split("V")
    return parts[0] + "".join(rng.choice(VALUES) + part for part in parts[1:])


def states_of(seed, rng, kinds):
    """Return the lines that define some states, the expressions that read them, and (change, number) for each."""
    lines, reads, changes = [], [], []
    for index in range(rng.randint(1, 4)):
        number = f"{seed}_{index}"
        definition, read, ways = STATES[rng.choice(kinds)]
        lines.append(fill(definition, number, rng))
        reads.append(fill(read, number, rng))
        changes += [(way, number) for way in ways]
    return lines, reads, changes


def readers(seed, routes, *, is_forked=False):
    rng = random.Random(seed)
    lines, reads, changes = states_of(seed, rng, list(STATES))
    routes = rng.sample(routes, min(3, len(routes)))  # few, so that each is used again after a change
    has_actors = any("pplier" in route or "GN" in route for route in routes)
    sources = SOURCES if has_actors or "numpy" in "".join(lines) else SOURCES + SOURCES_FOR_TASKS
    numbers = [f"{seed}_f{index}" for index in range(rng.randint(1, 3))]
    for number in numbers:
        body = f"repr([{', '.join(rng.sample(reads, rng.randint(1, len(reads))))}])"
        template = rng.choice(list(CALLABLES.values()))
        remotes = REMOTES.replace("SOURCE", rng.choice(sources).replace("SN", rng.choice(["SN", "LN"])))
        if is_forked and "class" not in template and rng.random() < 0.3:  # the callable is defined after the fork
            lines.append("executor.submit(int).result(), pool.apply(int)")
        lines.append(template.replace("N", number).replace("BODY", body))
        if not is_forked:
            lines.append(remotes.replace("N", number))
        if "pN" in template:
            changes.append(("pN[0] = V", number))
    lines.append("expected, pending = [], []")
    for _ in range(12):
        if rng.random() < 0.7:
            lines.append(fill(*rng.choice(changes), rng))
        number = rng.choice(numbers)
        lines.append(f"expected.append(f{number}(0)); pending.append({rng.choice(routes).replace('N', number)})")
    lines.append("found = [result() for result in pending]")
    return "\n".join(lines)


def pools(seed, _):
    rng = random.Random(seed)
    # ProcessPoolExecutor finds functions by name. A closure has a copy of its variable for each function that arrives.
    kinds = [
        kind for kind in STATES if kind not in ("closure", "bound method", "partial", "default", "keyword default")
    ]
    lines, reads, changes = states_of(seed, rng, kinds)
    calls = []
    for index in range(rng.randint(2, 4)):
        number = f"{seed}_f{index}"
        way, state = rng.choice(changes)
        change = fill(way, state, rng).replace("\n", "\n    ")
        lines.append(f"def w{number}(*_):\n    global x{state}\n    {change}")
        body = f"repr([{', '.join(rng.sample(reads, rng.randint(1, len(reads))))}])"
        kind = rng.choice([kind for kind in CALLABLES if kind not in ("lambda", "closure")])
        lines.append(CALLABLES[kind].replace("N", number).replace("BODY", body))
        calls += [f"w{number}", f"f{number}", f"f{number}"]
    writer = rng.choice(calls[::3])
    initializer = rng.choice(["None", writer, f"functools.partial({writer}, 1)"])
    lines.append(f"calls = [{', '.join(rng.choices(calls, k=10))}]")
    for name, make in {
        "expected": "concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context('fork'), ",
        "found": "zmesh.Executor(1, ",
    }.items():
        lines.append(f"with {make}initializer={initializer}) as workers:")
        lines.append(f"    {name} = [future.result() for future in [workers.submit(call, 0) for call in calls]]")
    return "\n".join(lines)


def problem_of(script):
    space = vars(sys.modules["__main__"])
    try:
        exec(script, space)
    except Exception as error:
        return repr(error)
    return space["found"] != space["expected"] and f"found    {space['found']}\nexpected {space['expected']}"


def main_forked(kind, seeds):
    """Only a class that is defined after the fork may make a pool use actors."""
    import numpy  # noqa: F401

    import zmesh.util.multiprocessing  # noqa: F401

    failures = 0
    for seed in seeds:
        script = readers(seed, FORKED_ROUTES, is_forked=True) if kind == "forked-readers" else pools(seed, None)
        if not os.fork():
            problem = problem_of(FORKED_PRELUDE + script)
            if "zmesh._runtime.session.session" in sys.modules and "class" not in script.partition("apply(int)")[2]:
                problem = problem or "the workers were not forked"
            if problem:
                print(f"# seed {seed}\n{script}\n{problem}\n")
            sys.exit(bool(problem))
        failures += bool(os.wait()[1])
    print(f"{len(seeds) - failures} of {len(seeds)} agree")
    return bool(failures)


def main(kind, first, count, *libraries):
    if kind.startswith("forked"):
        return main_forked(kind, range(int(first), int(first) + int(count)))
    routes = [LIBRARIES[name] for name in libraries] or [*ROUTES.values(), *map("later_ref({})".format, REF_ROUTES)]
    seeds = range(int(first), int(first) + int(count))
    scripts = {seed: {"readers": readers, "pools": pools}[kind](seed, routes) for seed in seeds}
    exec(PRELUDE, vars(sys.modules["__main__"]))
    failures = 0
    for seed, script in scripts.items():
        if problem := problem_of(script):
            failures += 1
            print(f"# seed {seed}\n{script}\n{problem}\n")
    print(f"{len(scripts) - failures} of {len(scripts)} agree")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
