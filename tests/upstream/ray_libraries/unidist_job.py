"""unidist: tasks, an actor and stored objects. The serial path is its sequential backend."""

import os

from job import CPUS, PARALLEL, finish, size

os.environ |= {"UNIDIST_BACKEND": "ray" if PARALLEL else "pyseq", "UNIDIST_CPUS": str(CPUS)}

import unidist

unidist.init()


@unidist.remote(num_returns=2)
def divide(number, divisor):
    return divmod(number, divisor)


@unidist.remote
class Total:
    def __init__(self):
        self.value = 0

    def add(self, quotient, remainder):
        self.value += quotient * remainder
        return self.value


total, divisor = Total.remote(), unidist.put(7)
sums = [total.add.remote(*divide.remote(number, divisor)) for number in range(size(50, 50_000))]
assert not unidist.wait(sums, num_returns=len(sums))[1]
assert unidist.cluster_resources()
finish(unidist.get(sums))
