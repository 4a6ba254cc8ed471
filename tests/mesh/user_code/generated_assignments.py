"""Chains of tasks that assign some variables of a class, while the script assigns the others.

The oracle is the same program with plain calls. Usage: generated_assignments.py FIRST COUNT
"""

import random
import sys

import zmesh

# (definition, expression that reads the variable, statement that changes it), where N is the seed and V a value.
VARIABLES = [
    ("CN.a = 0", "CN.a", "CN.a = V"),
    ("", "getattr(CN, 'added', 0)", "CN.added = V"),
    ("CN.items = []", "list(CN.items)", "CN.items.append(V)"),
    ("BaseN.b = 0", "CN.b", "BaseN.b += V"),
    ("class OtherN: c = 0", "OtherN.c", "OtherN.c = V"),
    ("gN = 0", "gN", "global gN; gN = V"),
    ("hN = 0\ndef helperN(): return hN", "helperN()", "global hN; hN += V"),
    ("pN = 0\nCN.p = property(lambda _: pN)", "self.p", "global pN; pN = V"),
    ("smallN = numpy.zeros(3)", "float(smallN.sum())", "smallN[1] += V"),
    ("CN.large = numpy.zeros(50_000)", "float(CN.large.sum())", "CN.large[-1] += V"),
    ("class BoxN: n = 0\nboxN = BoxN()", "boxN.n", "boxN.n = V"),
]


def program(seed):
    rng = random.Random(seed)
    chosen = rng.sample(VARIABLES, rng.randint(2, 4))
    lines = ["import numpy", "class BaseN: pass", "class CN(BaseN): pass", *(definition for definition, _, _ in chosen)]
    lines.append(f"CN.read = lambda self: ({', '.join(read for _, read, _ in chosen)})")
    for index, (_, _, change) in enumerate(chosen):
        lines.append(f"def set{index}N(self, V):\n    {change}\n    return self\nCN.set{index} = set{index}N")
    lines.append("def noteN(self):\n    self.seen = [*self.seen, self.read()]\n    return self")
    lines += ["CN.note, CN.seen = noteN, ()", "value = put(CN())"]
    of_script = rng.randrange(1, len(chosen))
    for step in range(1, 11):
        index = rng.randrange(len(chosen))
        if index < of_script:
            lines.append(f"CN().set{index}({rng.randrange(3)})")
        else:  # always a new value, because a worker may keep what its tasks have assigned to an equal class
            lines.append(f"value = call(value, 'set{index}', {step})")
        lines.append("value = call(value, 'note')")
    return "\n".join(lines).replace("N", f"_{seed}")


def invoke(value, method, *args):
    return getattr(value, method)(*args)


def main(first, count):
    zmesh.init("local", num_cpus=2)
    globals().update(put=zmesh.put, call=zmesh.remote(invoke).remote)
    for seed in range(first, first + count):
        text, expected = program(seed), {"put": lambda value: value, "call": invoke}
        exec(text, expected)
        exec(text, globals())
        seen = zmesh.get(globals()["value"]).seen
        if seen != expected["value"].seen:
            print(f"seed {seed}: {seen} instead of {expected['value'].seen}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
