"""Generates programs in which the script, tasks and actors change a class's variables. Serial Python is the oracle.

    python generated_assignments.py FIRST_SEED COUNT [ADDRESS]

prints each program whose results differ, and exits with 1 if there is one.

In a *chain*, each call passes the instance on to the next, over a random route. In an *actor* program, one actor keeps
the class state and receives instances from several sources.
"""

import itertools
import random
import sys

import zmesh

# (definition, expression that reads the variable, statement that changes it), where N is the seed and V a new number.
ASSIGNED = [
    ("CN.a = 0", "CN.a", "CN.a = V"),
    ("", "getattr(CN, 'added', 0)", "CN.added = V"),
    ("CN.odd = 0", "getattr(CN, 'odd', None)", "CN.odd = V; SIDE and V % 2 and delattr(CN, 'odd')"),
    ("BaseN.b = 0", "CN.b", "BaseN.b = V"),
    ("class OtherN: c = 0", "OtherN.c", "OtherN.c = V"),
    ("gN = 0", "gN", "global gN; gN = V"),
    ("hN = 0\ndef helperN(): return hN", "helperN()", "global hN; hN = V"),
    ("kN = 0\nclass ReaderN:\n    def read(self): return kN", "ReaderN().read()", "global kN; kN = V"),
    ("pN = 0\nCN.p = property(lambda _: pN)", "self.p", "global pN; pN = V"),
    ("tN = 0\ntableN = {'f': lambda: tN}", "tableN['f']()", "global tN; tN = V"),
    ("CN.method = lambda _: 0", "self.method()", "CN.method = lambda _: V"),
    ("def redefinedN(): return 0", "redefinedN()", "global redefinedN; redefinedN = lambda: V"),
    ("class KindN(enum.Enum): A = 1\nKindN.A.rate = 0", "KindN.A.rate", "KindN.A.rate = V"),
    ("CN.array = ()", "float(numpy.sum(CN.array))", "CN.array = numpy.full(SIZE, V)"),
]
# These changes build on the previous value, so only one side makes them.
MUTATED = [
    ("CN.count = 0", "CN.count", "CN.count += V"),
    ("CN.flag = False", "CN.flag", "CN.flag = not CN.flag"),
    ("CN.items = []", "list(CN.items)", "CN.items.append(V)"),
    ("namesN = {'a', 'b', 'c'}", "sorted(namesN)", "namesN.add(str(V))"),
    ("vectorN = numpy.zeros(SIZE)", "float(vectorN.sum())", "vectorN[-1] += V"),
    ("CN.weights = numpy.zeros(SIZE)", "float(self.weights.sum())", "self.weights[-1] += V"),
    ("class BoxN: n = 0\nboxN = BoxN()", "boxN.n", "boxN.n += V"),
    ("rngN, lastN = random.Random(1), 0", "lastN", "global lastN; lastN = rngN.random()"),
    ("CN.total = staticmethod(counter())", "CN.total(0)", "CN.total(V)"),
    ("sharedN = {}\nCN.__init__ = lambda self: setattr(self, 'own', sharedN)", "id(self.own) == id(sharedN)", "pass"),
]
# Numbers of 8 bytes, on both sides of the limits for large variables and capsules (64 KiB), for classes that are always
# checked (128 KiB), and for exact snapshots (1 MiB).
SIZES = (3, 3, 3, 8_000, 8_400, 15_000, 17_000, 130_000, 132_000)
SIZE_ALWAYS_CHECKED_MAX = 15_000

# Expressions for a ref to the result of `invoke(value, *ARGS)`.
ROUTES = (
    "task(invoke, value, ARGS)",
    "task(invoke_namedN, value, ARGS)",
    "task(invoke_nested, [value], ARGS)",
    "task(invoke_last, first, value, ARGS)",
    "task(invoke_first, value, first, ARGS)",
    "task(invoke_first, value, CN(), ARGS)",
    "task(delegate, [value], ARGS)",
)
# The script cannot tell which classes these results contain.
UNKNOWN_ROUTES = ("actor(invoke, value, ARGS)", "actor(invoke_nested, [value], ARGS)")
# What an actor receives.
INSTANCES = ("CN()", "first", "task(lambda: CN())", "task(echo, first)", "task(echo, CN())")
UNKNOWN_INSTANCES = ("actor(echo, first)", "earlier")

PRELUDE = """
import enum, random, numpy

def counter():
    total = 0
    def add(number):
        nonlocal total
        total += number
        return total
    return add

def echo(value):
    return value

def invoke(value, method, *args):
    return getattr(value, method)(*args)

def invoke_nested(refs, *args):
    return invoke(get(refs[0]), *args)

def invoke_first(value, _, *args):
    return invoke(value, *args)

def invoke_last(_, value, *args):
    return invoke(value, *args)

def delegate(refs, *args):
    return get(task(invoke, refs[0], *args))
"""
SERIAL = """
get = put = echo
def task(function, *args):
    return function(*args)
def new_actor(_):
    return task
"""
PARALLEL = """
from zmesh import get, put
def task(function, *args):
    return zmesh.remote(function).remote(*args)
def new_actor(cls):
    class Host:
        captured = cls
        def call(self, function, *args):
            return function(*args)
    return zmesh.remote(num_cpus=0)(Host).remote().call.remote
"""


def program(seed):
    """Return the source of a program that appends its results to `seen`."""
    rng, numbers = random.Random(seed), itertools.count(1)
    size, has_actor_state = rng.choice(SIZES), seed % 3 == 0
    chosen = rng.sample(ASSIGNED + MUTATED, rng.randint(2, 5))
    sides = [(False, True) if variable in ASSIGNED else (rng.random() < 0.6,) for variable in chosen]
    lines = ["class BaseN: pass", "class CN(BaseN):"]
    lines.append(f"    def read(self): return {', '.join(read for _, read, _ in chosen)}, len(self.padding)")
    lines += [f"    def set{at}(self, V, SIDE): {change}; return self" for at, (*_, change) in enumerate(chosen)]
    padding = rng.choice([0, 8 * size]) if "SIZE" not in str(chosen) else 0
    lines += [f"    padding = bytes({padding})", *(definition for definition, _, _ in chosen)]
    lines.append("def invoke_namedN(value: CN, *args): return invoke(value, *args)")
    lines.append(f"value = earlier = first = put(CN())\nactor = new_actor({rng.choice(['None', 'CN'])})")
    is_checked = max(padding // 8, size * str(chosen).count("SIZE")) <= SIZE_ALWAYS_CHECKED_MAX
    routes = rng.sample(ROUTES + UNKNOWN_ROUTES * is_checked, 3)
    if "sharedN" in str(chosen):  # only the first copy of a class in a call can share objects with its instance
        routes = ROUTES[:1]
    if has_actor_state:
        routes = [f"actor(invoke, {instance}, ARGS)" for instance in INSTANCES + UNKNOWN_INSTANCES * is_checked]
    for _ in range(8):
        at = rng.randrange(len(chosen))
        if rng.choice(sides[at]):
            call = rng.choice(routes).replace("ARGS", f"'set{at}', {next(numbers)}, 1")
            lines.append(f"value = {call}" + ("\nearlier = value" if rng.random() < 0.3 else ""))
        else:
            lines.append(f"CN().set{at}({next(numbers)}, {int(len(sides[at]) == 1)})")
        if rng.random() < 0.6:
            lines.append(f"seen.append(get({rng.choice(routes).replace('ARGS', repr('read'))}))")
    lines.append(f"seen.append(get({rng.choice(routes).replace('ARGS', repr('read'))}))")
    return "\n".join(lines).replace("SIZE", str(size)).replace("N", f"_{seed}").replace(f"_{seed}one", "None")


def results_of(source, namespace):
    namespace["seen"] = []
    try:
        exec(source, namespace)
    except Exception as error:
        return repr(error)
    return namespace["seen"]


def main(first, count, address="local"):
    zmesh.init(address, **({"num_cpus": 2} if address == "local" else {}))
    serial, parallel, failures = {}, globals(), 0
    exec(PRELUDE + SERIAL, serial)
    exec(PRELUDE + PARALLEL, parallel)
    for seed in range(int(first), int(first) + int(count)):
        source, before = program(seed), set(parallel)
        expected, found = results_of(source, serial), results_of(source, parallel)
        assert type(expected) is list, (expected, source)
        if found != expected:
            failures += 1
            print(f"# seed {seed}\n{source}\nfound    {found}\nexpected {expected}\n")
        for name in parallel.keys() - before:
            del parallel[name]
    print(f"{int(count) - failures} of {count} agree")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
