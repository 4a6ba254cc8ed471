"""What a worker on another host knows of its program's settings for S3. The endpoint is sent, but no credentials."""

import functools
import os
import re
import time
from collections.abc import Callable, Iterable

CONNECT_TIMEOUT_S = 3.0
PROBE_SHARE = 0.02  # of the time, at most, is spent on trying an unreachable endpoint again

ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")  # in order of precedence
_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_REFUSAL = (
    r"(?s)AWS Error (ACCESS_DENIED|INVALID_ACCESS_KEY_ID|SIGNATURE_DOES|UNKNOWN \(HTTP status 40[03])|CredentialsError"
    r"|InvalidAccessKeyId|AccessDenied|SignatureDoesNotMatch|^PermissionError.*(s3a?://|Forbidden|Access (Denied|Key))"
    r"|Generic S3 error"
)

sent_endpoint = ""  # if the program has none, each host uses its own
of_host: dict[str, str | None] = {}  # the endpoint variables that neither the program nor a runtime_env has set
unsent: dict[str, str | None] = {}  # this host's value of each AWS credential of the program's shell
# For same_server.py: ask the driver for an object at a URL, and whether it runs, which blocks while it is offline.
request_marker: Callable[[str], None] = lambda location: None  # noqa: E731
is_driver_running: Callable[[], bool] = lambda: False  # noqa: E731

_reached: set[str] = set()
_retry_at: dict[str, float] = {}  # by unreachable endpoint


def note_host(withheld: Iterable[str], assigned: Iterable[str]) -> None:
    """Record the settings of a worker's host, given the credentials that its program keeps, and what it assigns."""
    global unsent, of_host
    unsent = {name: os.environ.get(name) for name in withheld if name.startswith("AWS_")}
    of_host = {name: os.environ.get(name) for name in ENDPOINTS}
    ignore(assigned)


def ignore(names: Iterable[str]) -> None:
    """Record that the program or a runtime environment has set these variables for its tasks."""
    for name in names:
        unsent.pop(name, None)
        of_host.pop(name, None)


def own_endpoint() -> str:
    """Return the endpoint of this process's variables or profile, or "" if there is none or it holds a password."""
    if os.environ.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "").lower() == "true":
        return ""
    endpoint = next(filter(None, map(os.environ.get, ENDPOINTS)), "") or _profile_endpoint()
    return "" if "@" in endpoint else endpoint


def _profile_endpoint() -> str:
    path = os.path.expanduser(os.environ.get("AWS_CONFIG_FILE", "~/.aws/config"))
    try:
        return _read_endpoint(path, os.environ.get("AWS_PROFILE", "default"), os.stat(path).st_mtime_ns)
    except OSError:
        return ""


@functools.lru_cache(maxsize=1)
def _read_endpoint(path: str, name: str, modified_ns: int) -> str:
    import configparser

    config = configparser.RawConfigParser(strict=False)
    try:
        config.read(path)
    except configparser.Error, ValueError:  # the client reports it
        return ""
    profile = f"profile {name}" if name != "default" or "profile default" in config else name
    service = config.get(f"services {config.get(profile, 'services', fallback='')}", "s3", fallback="")
    match = re.search(r"endpoint_url\s*=\s*(\S+)", service)
    return match[1] if match else config.get(profile, "endpoint_url", fallback="")


def program_endpoint() -> str:
    """Return the program's endpoint if this host must use it in place of another."""
    return sent_endpoint if sent_endpoint and has_other_endpoint() and not is_cut_off() else ""


def is_cut_off() -> bool:
    """Return whether this worker has an endpoint of its own, and has never been able to connect to the program's."""
    if not sent_endpoint or sent_endpoint in _reached or own_endpoint() in ("", sent_endpoint):
        return False
    if (began := time.monotonic()) >= _retry_at.get(sent_endpoint, 0.0):
        if _accepts_connections(sent_endpoint):
            _reached.add(sent_endpoint)
            return False
        _retry_at[sent_endpoint] = began + (time.monotonic() - began) / PROBE_SHARE
    return True


def _accepts_connections(endpoint: str) -> bool:
    import socket
    from urllib.parse import urlsplit

    try:
        url = urlsplit(endpoint if "://" in endpoint else f"https://{endpoint}")
        port = url.port or (80 if url.scheme == "http" else 443)
        socket.create_connection((url.hostname, port), CONNECT_TIMEOUT_S).close()
    except OSError, ValueError:
        return False
    return True


def endpoint_variable() -> str:
    """Return the name of the variable that selects the endpoint of this process."""
    return next(filter(os.environ.get, ENDPOINTS), ENDPOINTS[-1])


def has_other_endpoint() -> bool:
    """Return whether this host's endpoint is not the program's, unless a task or runtime_env has chosen it."""
    name = endpoint_variable()
    return (name, os.environ.get(name)) in of_host.items() and own_endpoint() != sent_endpoint


def explain(error: BaseException) -> str:
    """Return how to send credentials if an error says that S3 has refused this host's, and otherwise ""."""
    is_of_client = isinstance(error, OSError) or type(error).__module__.startswith("botocore.")
    if not (is_of_client and re.search(_REFUSAL, f"{type(error).__name__}: {error}")):
        return ""
    names = _differing()
    if not names and all(name in os.environ for name in _KEYS):
        return ""  # they may well be the program's
    first = "" if any(name in _KEYS for name in names) else "export them and "
    names = sorted(
        {*_KEYS, *(name for name in names if not re.search("FILE$|^AWS_(CONTAINER|ROLE)_", name))}
    )  # no paths or profile
    return (
        f"Your AWS credentials are not sent to other hosts. To send them, {first}call "
        f'zmesh.init(runtime_env={{"env_vars": {{name: os.environ[name] for name in {names}}}}})'
    )


def _differing() -> list[str]:
    return sorted(name for name, own in unsent.items() if os.environ.get(name) == own)
