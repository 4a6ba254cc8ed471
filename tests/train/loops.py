"""A training loop that both tests and their subprocesses import."""

import os
import pathlib
import signal
import time
from typing import Any

import zmesh
from zmesh import train


def count(config: dict[str, Any]) -> list[int]:
    """Report each step after the latest checkpoint. `config["kill"]` is the (rank, step) at which a rank dies once."""
    context, checkpoint = train.get_context(), train.get_checkpoint()
    first = checkpoint.to_dict()["step"] + 1 if checkpoint is not None else 0
    for step in range(first, config["steps"]):
        if (context.get_world_rank(), step) == config.get("kill") and first == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        log = pathlib.Path(config["log"], f"{step}-{context.get_world_rank()}-{context.get_world_size()}")
        log.write_text(f"{os.getpid()} {zmesh.get_runtime_context().get_node_id()}")
        saved = train.Checkpoint.from_dict({"step": step}) if context.get_world_rank() == 0 else None
        train.report({"step": step, "size": context.get_world_size()}, checkpoint=saved)
        while pathlib.Path(config["log"], f"wait-{step}").exists():
            time.sleep(0.01)
    return [first, context.get_world_size()]
