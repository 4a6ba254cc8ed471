"""URLs that may carry credentials and options, such as `s3://KEY:SECRET@bucket/path?region=eu-west-1`."""

import contextlib
import re
from collections.abc import Iterator
from typing import Any

# A password may contain an unescaped "/" or "@", as the secret keys of AWS do; a token has no colon.
# Credentials that were pasted or read from a file may have whitespace. pathlib leaves only one slash of a URL.
_USER_INFO = re.compile(
    r"""(?x) (?: (?<=://) | (?<=\w\w:/)(?!/) )
    (?: [^\s/:@]*:\S*
      | \s*[^\s/:@\[]*\s*:(?!\d+[\s/?,:)'"]) (?: \s*\S* | \S+(?:\s+[^\s/]\S*){1,3}? ) \s*
      | [^\s/]+\s*
    )@"""
)
_SECRET_OPTION = re.compile(r"(?i)([?&][\w.-]*(?:secret|token|passw|sig|credential|key)[\w.-]*=)[^&\s'\"]+")


def redact(text: str) -> str:
    """Replace the credentials of every URL in a text with `***`."""
    return _SECRET_OPTION.sub(r"\1***", _USER_INFO.sub("***@", text)) if ":/" in text else text


def redacted_repr(self: Any) -> str:
    """Return the usual `repr` of a dataclass, without the credentials of URLs."""
    names = [name for name, field in self.__dataclass_fields__.items() if field.repr]
    return redact(f"{type(self).__qualname__}({', '.join(f'{name}={getattr(self, name)!r}' for name in names)})")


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
    for name in ("strerror", "filename", "filename2") if isinstance(error, OSError) else ():
        if isinstance(text := getattr(error, name), str):
            setattr(error, name, redact(text))
    if hasattr(error, "__notes__"):
        error.__notes__ = [*map(redact, error.__notes__)]
    _redact_error(error.__cause__, seen)
    _redact_error(error.__context__, seen)


def split_query(url: str) -> tuple[str, str]:
    """Return a URL without its query, and the query with its `?`. A plain path has none."""
    found = re.search(r"\?\w[\w.-]*=", url) if "://" in url else None
    return (url[: found.start()], url[found.start() :]) if found else (url, "")


def join(url: str, name: str) -> str:
    """Append a name to a path, or to the path of a URL, ahead of its query."""
    base, query = split_query(url)
    return f"{base.rstrip('/')}/{name}{query}"
