"""Programs in which a task may change one variable of a class, and the script then changes another.

The next call must see the script's values. Prints the seeds that must cause a warning. Usage: FIRST COUNT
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
    ("CN.large = ()", "float(numpy.sum(CN.large))", "CN.large = numpy.full(50_000, V)"),
    ("class BoxN: n = 0\nboxN = BoxN()", "boxN.n", "boxN.n = V"),
]


def program(seed):
    rng = random.Random(seed)
    chosen = rng.sample(VARIABLES, rng.randint(2, 4))
    lines = ["import numpy", "class BaseN: pass", "class CN(BaseN): pass", *(definition for definition, _, _ in chosen)]
    lines.append(f"CN.read = lambda self: ({', '.join(read for _, read, _ in chosen)})")
    for index, (_, _, change) in enumerate(chosen):
        lines.append(f"def set{index}N(self, V):\n    {change}\n    return self\nCN.set{index} = set{index}N")
    lines.append("value = call(zmesh.put(CN()), 'set0', 1)" if seed % 2 else "value = zmesh.put(CN())")
    for number in 1, 2:
        lines.append(f"CN().set{rng.randrange(1, len(chosen))}({number})")
        lines.append(f"assert zmesh.get(call(value, 'read')) == CN().read(), {seed}")
    return "\n".join(lines).replace("N", f"_{seed}")


def invoke(value, method, *args):
    return getattr(value, method)(*args)


def main(first, count):
    zmesh.init("local", num_cpus=2)
    globals()["call"] = zmesh.remote(invoke).remote
    for seed in range(first, first + count):
        exec(program(seed), globals())
        if seed % 2:
            print(seed)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
