"""What a worker on another host knows of its program's settings for S3. The endpoint is sent, but no credentials."""

import os
import re

_ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")  # in order of precedence
_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_REFUSAL = (
    r"(?s)AWS Error (ACCESS_DENIED|INVALID_ACCESS_KEY_ID|SIGNATURE_DOES|UNKNOWN \(HTTP status 40[03])|CredentialsError"
    r"|InvalidAccessKeyId|AccessDenied|SignatureDoesNotMatch|^PermissionError.*(s3a?://|Forbidden|Access (Denied|Key))"
    r"|Generic S3 error"
)

sent_endpoint = ""
unsent: dict[str, str | None] = {}  # this host's value of each AWS variable that differs in the program's shell


def own_endpoint() -> str:
    """Return the endpoint that this process's variables select, or "" if there is none or it holds a password."""
    endpoint = next(filter(None, map(os.environ.get, _ENDPOINTS)), "")
    return "" if "@" in endpoint else endpoint


def program_endpoint() -> str:
    """Return the program's endpoint if this host would use another, unless a task or runtime_env has chosen that."""
    return sent_endpoint if any(name in _ENDPOINTS for name in _differing()) else ""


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
        {*_KEYS, *(name for name in names if not re.search("FILE$|^AWS_CONTAINER_", name))}
    )  # no paths or profile
    return (
        f"Your AWS credentials are not sent to other hosts. To send them, {first}call "
        f'zmesh.init(runtime_env={{"env_vars": {{name: os.environ[name] for name in {names}}}}})'
    )


def _differing() -> list[str]:
    return sorted(name for name, own in unsent.items() if os.environ.get(name) == own)
