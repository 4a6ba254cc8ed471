"""What a node asks about the copies on its host. Most nodes never do, so the imports are lazy."""

import os


def has_job_files(copy: bytes) -> bool:
    """Return whether a submitted command has left files that have yet to be fetched."""
    from zmesh._runtime.files.jobs import copies

    return copies.awaits_fetch(os.fsdecode(copy))


def has_task_files(copy: bytes) -> bool:
    """Return whether a copy has files that exist nowhere else."""
    from zmesh._runtime.files import copies

    return copies.holds_data(os.fsdecode(copy))
