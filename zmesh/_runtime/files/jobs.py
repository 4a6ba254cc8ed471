"""What the job API uses of this package, to send a submitted command's directory and to take its files back."""

from zmesh._runtime.files.job_copies import create, find_all, lacks, outdated, remove
from zmesh._runtime.files.returning.jobs import Fetched, fetch_attempt
from zmesh._runtime.files.sending.jobs import describe_upload, fingerprint, needs_of, scripts_of, select, with_layout
from zmesh._runtime.files.sending.selection import files_beside

__all__ = [
    "Fetched",
    "create",
    "describe_upload",
    "fetch_attempt",
    "files_beside",
    "find_all",
    "fingerprint",
    "lacks",
    "needs_of",
    "outdated",
    "remove",
    "scripts_of",
    "select",
    "with_layout",
]
