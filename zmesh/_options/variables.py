"""The environment variables that belong to a worker or a host, and that a program therefore does not pass on."""

import re

GPUS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
PER_WORKER = (*GPUS, "OMP_NUM_THREADS")  # each worker sets these for the CPUs and GPUs of its task
HOST_PATHS = ("HOME", "LD_LIBRARY_PATH", "PATH", "TMPDIR")  # like XDG_*, another host keeps its own in any case
_OF_A_HOST = (
    r"HOST(NAME)?|USER|LOGNAME|SHELL|PWD|OLDPWD|SHLVL|_|DISPLAY|TMP|TEMP|BASH_ENV|ENV"
    r"|(XDG|SSH|DBUS|LD|DYLD|ZMESH|SLURM|PBS|CONDA)_\w+|PYTHON(HOME|EXECUTABLE)|VIRTUAL_ENV|\w+_VISIBLE_DEVICES"
    r"|(?i:\w+_PROXY)|SSL_CERT_\w+|\w+_(CA_BUNDLE|CAINFO|CA_CERTS)|KRB5CCNAME"
)


def describes_host(name: str) -> bool:
    """Return whether a variable describes a host, its network or a login on it, so that hosts differ in it."""
    return name in HOST_PATHS or bool(re.fullmatch(_OF_A_HOST, name))
