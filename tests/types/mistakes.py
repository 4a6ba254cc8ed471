"""What type checkers must find: an error in each line that says so, and in no other. It is checked, not run."""

import zmesh
from zmesh.actor import ActorProxy


@zmesh.remote
def half(number: int) -> float:
    return number / 2


class Adder:
    @zmesh.method
    def add(self, number: int) -> int:
        return number


adder: ActorProxy[Adder] = zmesh.remote(Adder).remote()
half.remote("a")  # error
half.remote()  # error
half.remote(1, 2)  # error
half.remot(1)  # error
text: str = zmesh.get(half.remote(1))  # error
half.remote(1) + 1  # error  # pyright: ignore[reportUnusedExpression]
zmesh.get(3)  # error
zmesh.gte(half.remote(1))  # error
adder.add.remote("a")  # error
adder.sub.remote(1)  # error
half.options(num_cpu=1)  # error
half.options(num_cpus="1")  # error
half.options(max_restarts=1)  # error
zmesh.remote(max_retry=1)  # error
zmesh.remote(Adder).options(max_retries=1)  # error
adder.add.options(num_cpus=1)  # error
