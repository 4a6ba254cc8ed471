"""What watching files costs a process: `python -m perf.benchmarks.observers`. Needs root.

The program runs on one host, and its task and replica in a copy of its directory on another. Each takes turns with a
plain Python process at the same calls on the same files, and the median ratio of their CPU times is printed.
"""

import argparse
import json
from pathlib import Path

from perf.support.table import markdown, with_spread
from perf.workloads import local_calls
from tests.hosts.cluster import Cluster
from tests.hosts.test_files import Project, start

PROGRAM = """
import json
from local_calls import ratios
from zmesh import serve

@serve.deployment(ray_actor_options={"resources": {"h1": 0.01}})
class Replica:
    def __call__(self):
        return ratios("of-replica")

of_task = zmesh.get(on(1, ratios).remote("of-task"))
of_replica = serve.run(Replica.bind(), route_prefix=None).remote().result()
serve.shutdown()
save("ratios.json", json.dumps({"Driver": ratios("of-driver"), "Task": of_task, "Serve replica": of_replica}))
"""


def main() -> None:
    """Print a row for each kind of call, and a column for each kind of process."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    count, rounds = parser.parse_args().rounds, []
    with Cluster(2) as cluster:
        start(cluster)
        for _ in range(count):
            project = Project(cluster, {"local_calls.py": Path(local_calls.__file__).read_text()})
            project.run(PROGRAM)
            rounds.append(json.loads(project.files()["ratios.json"]))
    rows = [
        [title, *(with_spread([ratios[role][title] for ratios in rounds], "x") for role in rounds[0])]
        for title in local_calls.CASES
    ]
    print(markdown([["", *rounds[0]], *rows]))


if __name__ == "__main__":
    main()
