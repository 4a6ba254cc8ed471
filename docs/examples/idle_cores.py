"""Why do cores idle though work waits? Half of the tasks need the only `slot`, and each holds it while it sleeps."""

import time

import zmesh
from zmesh.watch.watch import Watch


@zmesh.remote(resources={"slot": 1})
def fetch(number: int) -> int:
    """Use a scarce resource, such as a single licence."""
    time.sleep(0.1)
    return number


@zmesh.remote
def refine(number: int) -> int:
    """Work that needs a CPU only."""
    return sum(range(number))


def main() -> None:
    """Run both, and ask in the midst of it."""
    zmesh.init(num_cpus=4, resources={"slot": 1})
    refs = [fetch.remote(number) for number in range(20)] + [refine.remote(number) for number in range(20)]
    zmesh.wait(refs, num_returns=25)
    now = Watch().now()
    for wait in now["waits"]:
        print(f"{wait['count']} calls of {wait['function']} wait for {wait['what']}: {wait['why']}")
    for part in now["spent"]["parts"]:
        if part["kind"] == "starved":
            print(f"{part['seconds']:.1f} core-seconds idle though work waits")
    zmesh.get(refs)


if __name__ == "__main__":
    main()
