"""What a node asks about the copies on its host. Most nodes never do, so the imports are lazy."""

import os


def has_job_files(copy: bytes) -> bool:
    """Return whether a submitted command has left files that have yet to be fetched."""
    from zmesh._runtime.files.jobs import copies

    return copies.awaits_fetch(os.fsdecode(copy))
