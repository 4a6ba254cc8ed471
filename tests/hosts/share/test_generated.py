"""Generated operations, with a local directory as the oracle. ZMESH_SEEDS sets the number of sequences."""

import contextlib
import os
import random
import signal
import time
from pathlib import Path

import pytest

from tests.hosts.share.machines import FULL, HOME, Machines, finish
from tests.relay import Relay
from tests.until import HANGS_S

pytestmark = pytest.mark.slow
SEEDS = int(os.environ.get("ZMESH_SEEDS", "3"))
HAZARDS = ["mappings", "full_disk", "two_disks", "renamed_directories", "exits", "caches"]  # see hazards.py
SLOW_RATE = 400e3  # bytes per second


def start(lab, first, **variables):
    script = f"cp {Path(__file__).with_name('operations.py')} main.py; python main.py {first} {first + SEEDS}"
    return lab.start(0, script, lab.project(), ZMESH_SHARE=".", **variables)


def test_operations_have_their_local_outcomes(lab):
    finish(start(lab, 0), HANGS_S * SEEDS)


@pytest.mark.parametrize("hazard", HAZARDS)
def test_hazards_have_their_local_outcomes(lab, hazard):
    run_hazard(lab, hazard)


@pytest.mark.parametrize("hazard", ["full_disk", "mappings", "exits", "caches"])
def test_they_have_them_on_a_slow_link(hazard):
    with Machines(FULL, FULL, rate=SLOW_RATE) as lab:
        run_hazard(lab, hazard)


def run_hazard(lab, hazard):
    disks = f"/mnt/{hazard}"
    script = f"for n in 0 1; do mkdir -p {disks}/$n; mount -t tmpfs -o size=256k none {disks}/$n; done"
    lab.as_root(0, f"umask 022; {script}")
    script = f"cp {Path(__file__).with_name('hazards.py')} main.py; python main.py {hazard} {SEEDS} {disks}"
    finish(lab.start(0, script, lab.project(), ZMESH_SHARE=f".:{disks}", ADDRESS=lab.address(0)), 2 * HANGS_S * SEEDS)


def test_they_have_them_despite_resets_stalls_and_damaged_caches(lab):
    rng = random.Random(0)
    with lab.inside(0), Relay(lab.address(1), 27700) as relay:
        process = start(lab, 1000, ZMESH_NODE=f"127.0.0.1:{relay.port}")
        while process.poll() is None:
            time.sleep(rng.uniform(0.3, 1.5))
            machine, fault = rng.randrange(3), rng.choice(["reset", "unplug", "stall", "damage"])
            with contextlib.suppress(ProcessLookupError):
                for agent in lab.agents(machine):
                    if fault == "reset":
                        relay.reset()
                    elif fault == "unplug":
                        lab.link_down(machine), time.sleep(0.3), lab.link_up(machine)
                    elif fault == "stall":
                        os.kill(agent, signal.SIGSTOP), time.sleep(0.3), os.kill(agent, signal.SIGCONT)
                    else:
                        for block in lab.path(machine, f"{HOME}/.cache/zmesh").glob("unlocked/*/*/*"):
                            block.write_bytes(b"damaged")
        finish(process)
