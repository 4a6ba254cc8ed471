"""Which of a program's environment variables reach other hosts: all but those of the machine, and credentials.

Tasks, jobs and `zmesh map` share this rule. docs/reference/configuration.md has the same lists.
"""

import re
from collections.abc import Mapping

GPUS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
PER_WORKER = (*GPUS, "OMP_NUM_THREADS")  # each worker sets these for the CPUs and GPUs of its task
HOST_PATHS = ("HOME", "LD_LIBRARY_PATH", "PATH", "TMPDIR")  # another host keeps its own even if the program sets them
NAMED = "ZMESH_SEND_ENV"  # names, separated by commas, that are sent although they are on the lists below
HASH_SEED = "0"  # the PYTHONHASHSEED of all workers, so that `hash(text)` is the same on every host
LAUNCH = "ZMESH_LAUNCH"  # set by `zmesh launch`; see _launch/report.py
STATELESS = "ZMESH_STATELESS"  # packages, separated by commas, whose compiled code a launched program does not set up
POST_MORTEM = ("ZMESH_POST_MORTEM", "RAY_DEBUG_POST_MORTEM")  # if one is 1, a task that raises waits in the debugger

_OF_A_HOST = (
    r"HOST(NAME)?|USER|LOGNAME|SHELL|PWD|OLDPWD|SHLVL|_|DISPLAY|TMP|TEMP|BASH_ENV|KRB5CCNAME|SCRATCH"
    r"|(XDG|SSH|DBUS|LD|DYLD|ZMESH|SLURM|PBS|LSB|SGE|PMIX?|KUBERNETES|CONDA|HOMEBREW|LMOD|XPC|__CF)_\w+"
    r"|PYTHON(HOME|EXECUTABLE)|VIRTUAL_ENV|(JAVA|CUDA|ROCM|HF|TORCH)_(HOME|PATH)"
    r"|(C|LIBRARY_|PKG_CONFIG_|MAN|MODULE)PATH|(HF_\w+|TRANSFORMERS)_CACHE|NCCL_IB_\w+"
    r"|\w+_(VISIBLE_DEVICES|SOCKET_IFNAME)|(?i:\w+_PROXY)|SSL_CERT_\w+|\w+_(CA_BUNDLE|CAINFO|CA_CERTS)"
)
_CREDENTIAL = (
    r"(?i).*(SECRET|PASSWORD|PASSWD|PASSPHRASE|CREDENTIAL|API_?KEY|ACCESS_KEY|PRIVATE_KEY|CONNECTION_STRING).*"
    r"|(?!(.*_)?(BOS|EOS|PAD|UNK|SEP|CLS|MASK)_TOKEN$)(.*TOKEN|(.*_)?TOKEN_.*)"
    r"|(.*_)?(PASS|PWD?|PAT|AUTH|AUTH_CONFIG|AUTHORIZATION|COOKIE|DSN|WEBHOOK(_URL)?)|SSHPASS|(BW|OP)_SESSION.*"
    r"|(?!(.*_)?(SORT|GROUP|JOIN|PARTITION|PRIMARY|FOREIGN|CACHE)_KEY$).*_KEY(_?\d+)?"
    r"|AWS_(\w*PROFILE|\w+_FILE|ROLE_\w+|CONTAINER_\w+)|KUBECONFIG"
)
_PASSWORD_IN_VALUE = r"(?i)://[^/\s:]*:[^/\s]+@|https?://[^/\s]+@|\b(password|pwd)=|\bbearer(\s|%20)"
_SWITCH = r"(?i)(\w*_)?(AUTH|PASS|COOKIE)=([01]|true|false|yes|no|on|off)"  # such as USE_AUTH=1


def is_credential(name: str, value: str) -> bool:
    """Return whether a variable has one of the usual names of a credential, or is a URL with a password."""
    if re.fullmatch(_SWITCH, f"{name}={value}"):
        return False
    return bool(re.fullmatch(_CREDENTIAL, name) or re.search(_PASSWORD_IN_VALUE, value))


def without_launcher(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables without what `zmesh launch` has added, which does not apply to nodes and workers."""
    rest = {name: value for name, value in environment.items() if name != LAUNCH}
    paths = rest.get("PYTHONPATH", "").split(":")
    others = [path for path in paths if not path.endswith("/zmesh/_launch/site")]
    if others != paths:
        del rest["PYTHONPATH"]
        rest |= {"PYTHONPATH": ":".join(others)} if others else {}
    return rest


def named(environment: Mapping[str, str]) -> list[str]:
    """Return the variables that the user has asked to send in any case."""
    return environment.get(NAMED, "").replace(",", " ").split()


def portable(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are sent to other hosts."""
    environment = without_launcher(environment)
    always = {NAMED, *POST_MORTEM, *named(environment)}
    conda_prefix = environment.get("CONDA_PREFIX")  # its activation sets paths, such as GDAL_DATA

    def stays(name: str, value: str) -> bool:
        is_of_host = name in HOST_PATHS or name in PER_WORKER or re.fullmatch(_OF_A_HOST, name)
        if name == "ENV" and "/" in value:  # the start-up file of `sh`
            return True
        return bool(is_of_host or (conda_prefix and f"{conda_prefix}/" in value)) or is_credential(name, value)

    return {name: value for name, value in environment.items() if name in always or not stays(name, value)}


def credentials(environment: Mapping[str, str]) -> list[str]:
    """Return the names of the credentials that stay on this host."""
    always = named(environment)
    return [name for name, value in environment.items() if name not in always and is_credential(name, value)]
