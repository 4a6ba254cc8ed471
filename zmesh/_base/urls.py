"""URLs that may carry credentials and options, such as `s3://KEY:SECRET@bucket/path?region=eu-west-1`."""

import contextlib
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

# A password may contain an unescaped "/" or "@", as the secret keys of AWS do; a token has no colon.
# Credentials that were pasted or read from a file may have whitespace. pathlib leaves only one slash of a URL.
_USER_INFO = r"""(?x) (?: (?<=://) | (?<=\w\w:/)(?!/) )
    (?: [^\s/:@]*:\S*
      | \s*[^\s/:@\[]*\s*:(?!\d+[\s/?,:)'"]) (?: \s*\S* | \S+(?:\s+[^\s/]\S*){1,3}? ) \s*
      | [^\s/]+\s*
    )@"""
_SECRET_OPTION = r"(?i)([?&][\w.-]*(?:secret|token|passw|sig|credential|key)[\w.-]*=)[^&\s'\"]+"
_CLIENT_LOGGERS = ("fsspec", "fsspec.http", "fsspec.prefetcher")  # a filter does not apply to a logger's children


def redact(text: str) -> str:
    """Replace the credentials of every URL in a text with `***`."""
    return re.sub(_SECRET_OPTION, r"\1***", re.sub(_USER_INFO, "***@", text)) if ":/" in text else text


def redacted_repr(self: Any) -> str:
    """Return the usual `repr` of a dataclass, without the credentials of URLs."""
    names = [name for name, field in self.__dataclass_fields__.items() if field.repr]
    return redact(f"{type(self).__qualname__}({', '.join(f'{name}={getattr(self, name)!r}' for name in names)})")


def redact_client_logs() -> None:
    """Keep credentials out of what fsspec logs in this process, such as the URL of each request that it retries."""
    import logging

    for name in _CLIENT_LOGGERS:
        logging.getLogger(name).addFilter(_redact_record)


def _redact_record(record: Any) -> bool:
    import traceback

    if isinstance(record.args, tuple):  # the repr of aiohttp's errors has the headers of the request
        record.args = tuple(value if isinstance(value, int | float) else str(value) for value in record.args)
    text = record.getMessage()
    if record.exc_info:
        text += "\n" + "".join(traceback.format_exception(*record.exc_info)).rstrip()
    record.msg, record.args, record.exc_info, record.exc_text = redact(text), (), None, None
    return True


@contextlib.contextmanager
def redacted_errors() -> Iterator[None]:
    """Redact the URLs in any exception that passes, in its notes, and in the exceptions that caused it."""
    try:
        yield
    except Exception as error:
        _redact_error(error, set())
        raise


def _redact_error(error: BaseException | None, seen: set[int]) -> None:
    if error is None or id(error) in seen:
        return
    seen.add(id(error))
    error.args = tuple(redact(one) if isinstance(one, str) else one for one in error.args)
    if isinstance(error, OSError):
        for name in ("strerror", "filename", "filename2"):
            if isinstance(text := getattr(error, name), str):
                setattr(error, name, redact(text))
    if hasattr(error, "__notes__"):
        error.__notes__ = [*map(redact, error.__notes__)]
    for link in "__cause__", "__context__":
        _redact_error(earlier := getattr(error, link), seen)
        if redact(text := str(earlier)) != text:  # its message does not come from its arguments, as in aiohttp
            setattr(error, link, None)


def split_query(url: str) -> tuple[str, str]:
    """Return a URL without its query, and the query with its `?`. A plain path has none."""
    found = re.search(r"\?\w[\w.-]*=", url) if "://" in url else None
    return (url[: found.start()], url[found.start() :]) if found else (url, "")


class Url(NamedTuple):
    """The parts of a URL, none of them decoded. `query` includes its `?`. A plain path has only a `path`."""

    scheme: str
    user_info: str
    host: str
    path: str
    query: str

    def __str__(self) -> str:
        authority = f"{self.user_info}@{self.host}" if self.user_info else self.host
        return f"{self.scheme}://{authority}{self.path}{self.query}" if self.scheme else self.path


def split_url(url: str) -> Url:
    """Split a storage URL. Unlike in `urllib.parse`, there is no fragment, and an S3 secret may contain / or @."""
    base, query = split_query(url)
    user_info = r"[^/:@]+:[^@]*(?:@[^/]*)?" if url.startswith(("s3://", "s3a://")) else "[^/]*"
    parts = re.fullmatch(rf"(?s)(\w[\w+.-]+)://(?:({user_info})@)?([^/?#]*)(.*)", base)
    return Url(parts[1], parts[2] or "", parts[3], parts[4], query) if parts else Url("", "", "", url, "")


def without_credentials(url: str) -> str:
    """Return a URL of the same location without its keys, passwords and tokens."""
    parts = split_url(url)
    is_secret = parts.scheme in ("s3", "s3a", "http", "https")  # otherwise it names an account or a container
    user = "" if is_secret else parts.user_info.partition(":")[0]
    options = "&".join(option for option in parts.query[1:].split("&") if not re.match(_SECRET_OPTION, f"&{option}"))
    return str(parts._replace(user_info=user, query=options and f"?{options}"))


def join(url: str, name: str) -> str:
    """Append a name to a path, or to the path of a URL, ahead of its query."""
    base, query = split_query(url)
    return f"{base.rstrip('/')}/{name}{query}"
