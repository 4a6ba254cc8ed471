"""Resolves a path or URL to a filesystem and a path within it.

A URL's path is literal: `#`, `*`, brackets and spaces belong to the name, and so does a `?` unless `option=` follows.
Datasets need an Arrow filesystem and everything else an fsspec one, so there is one function for each client.
"""

import os
import re
from typing import Any
from urllib.parse import parse_qsl, quote, unquote

from zmesh._base.files import aws
from zmesh._base.files.operations import OBJECT_STORES
from zmesh._base.urls import Url, redact, redact_client_logs, redacted_errors, split_url

_S3_OPTIONS = ("endpoint_override", "scheme", "region", "access_key", "secret_key", "session_token")
_ENCODED_PATH = r"(?a)([\w.~!$&'()*+,;=:@/-]|%[0-9a-fA-F]{2})*"  # Source: RFC 3986, section 3.3


def is_url(path: str | os.PathLike[str]) -> bool:
    """Return whether a storage path is a URL other than `file://`."""
    return re.match(r"(?!file:)\w[\w+.-]+://", os.fspath(path)) is not None


def check_url(path: str) -> None:
    """Raise a ValueError if a URL has lost a slash or starts with whitespace, and would be taken for a local path."""
    if re.match(r"(s3a?|gc?s|abfss?|az|hdfs|https?|s?ftp):/(?!/)", path):
        raise ValueError(f"{redact(path)} is not a valid URL; pass it as a string, since pathlib turns '//' into '/'")
    if re.match(r"\s+\w[\w+.-]+://", path):
        raise ValueError(f"{redact(path)!r} is not a valid URL; remove the leading whitespace")


def plain_path(path: str | os.PathLike[str]) -> str:
    """Return an absolute local path, expanding `~` and removing a `file://` prefix."""
    check_url(os.fspath(path))
    return os.path.abspath(os.path.expanduser(os.fspath(path).removeprefix("file://")))


def path_within(filesystem: Any, path: str) -> str:
    """Return a path or URL as a given fsspec or Arrow filesystem names it in listings.

    Raises:
        ValueError: The URL has credentials that the filesystem would take for the name of a bucket.
    """
    url = split_url(path)
    is_fsspec = hasattr(filesystem, "_strip_protocol")
    if ":" in url.user_info and (url.scheme in OBJECT_STORES or not is_fsspec):
        raise ValueError(f"pass the credentials of {redact(path)} to filesystem=, not in the URL")
    if is_fsspec:
        return _checked(path, filesystem._strip_protocol(path))
    return url.path if url.scheme == "hdfs" else path.partition("://")[2] or path


@redacted_errors()
def resolve_fsspec(location: str) -> tuple[Any, str]:
    """Return the fsspec filesystem of a URL, and the path within it.

    Raises:
        ImportError: fsspec, or the package for the scheme, is not installed.
        ValueError: The scheme or an option is unknown, or the filesystem cannot address the path.
    """
    import fsspec

    redact_client_logs()
    url = split_url(location)
    options: dict[str, Any] = {"use_listings_cache": False} if url.scheme in OBJECT_STORES else {}
    if url.scheme in ("s3", "s3a"):
        options |= _s3fs_options(url.user_info, _with_endpoint(url, aws.program_endpoint()).query)
        location = str(url._replace(user_info="", query=""))
    if "::" in url.path and not _is_chain(url):
        filesystem = fsspec.core.url_to_fs(location.partition("::")[0], **options)[0]
        return filesystem, path_within(filesystem, location)
    filesystem, path = fsspec.core.url_to_fs(location, **options)
    return filesystem, _checked(location, path)


def _is_chain(url: Url) -> bool:
    """Return whether the `::` in a URL joins two locations, as in `zip://a.csv::/data.zip`. fsspec assumes so."""
    import inspect

    import fsspec

    return "://" in url.path or "fo" in inspect.signature(fsspec.get_filesystem_class(url.scheme).__init__).parameters


@redacted_errors()
def resolve_arrow(
    location: str, filesystem: Any = None, *, for_reading: bool = False, clients: dict[Url, Any] | None = None
) -> tuple[Any, str]:
    """Return the Arrow filesystem of a path or URL, and the path within it.

    Args:
        clients: Keeps the filesystem of each bucket for further calls. Each has connections of its own.

    Raises:
        ValueError: The URL is invalid or ambiguous.
    """
    from pyarrow import ArrowInvalid, fs

    from zmesh._base.files.arrow_handler import as_arrow

    check_url(location)
    if filesystem is not None:
        return as_arrow(filesystem), path_within(filesystem, location)
    if "://" not in location:
        return fs.LocalFileSystem(), plain_path(location)
    # Tasks get this client. Arrow would ignore a profile's endpoint, and s3fs would use that of each task's host.
    url = _with_endpoint(split_url(location), aws.program_endpoint() or aws.own_endpoint())
    bucket = url._replace(path="")
    if clients and bucket in clients:
        filesystem, path = clients[bucket], f"{url.host}{url.path}".rstrip("/")
    elif url.scheme in ("file", "local"):
        filesystem, path = fs.LocalFileSystem(), plain_path(location.partition("://")[2])
    elif url.scheme not in ("", "hf") and not url.scheme.startswith("fsspec+"):  # Arrow passes these on to fsspec
        user_info = re.sub("[/@#?]", lambda match: quote(match[0], safe=""), url.user_info)
        try:
            filesystem, path = fs.FileSystem.from_uri(str(url._replace(user_info=user_info, path=quote(url.path))))
        except ArrowInvalid:
            if url.scheme == "s3" and (url.user_info or url.query):
                raise
        if clients is not None and filesystem is not None and url.scheme in ("s3", "gs", "gcs"):
            clients[bucket] = filesystem
    if filesystem is None:
        location = str(url) if url.scheme == "s3a" else location
        filesystem, path = resolve_fsspec(location.removeprefix("fsspec+"))
        return as_arrow(filesystem), path
    return filesystem, _literal_or_decoded(filesystem, path, for_reading=for_reading)


def _with_endpoint(url: Url, endpoint: str) -> Url:
    """Add an endpoint to an S3 URL that has none."""
    if not endpoint or url.scheme not in ("s3", "s3a") or "endpoint_override=" in url.query:
        return url
    return url._replace(query=f"{url.query}{'&' if url.query else '?'}endpoint_override={quote(endpoint, safe='')}")


def resolve_delta(location: str, options: dict[str, str] | None) -> tuple[str, dict[str, str] | None]:
    """Return a URL and `storage_options` for deltalake, which ignores the options and credentials in a URL.

    Raises:
        ValueError: The URL has options that cannot be converted.
    """
    url = split_url(location)
    if url.scheme not in ("s3", "s3a"):
        if "endpoint_override=" in url.query:
            raise ValueError(f"pass the options of {redact(location)} as storage_options=, not in the URL")
        return location, options
    url = _with_endpoint(url, aws.program_endpoint() or aws.own_endpoint())  # tasks read with these options
    parsed = _s3fs_options(url.user_info, url.query)
    converted = {
        "endpoint": parsed.get("endpoint_url"),
        "region": parsed.get("client_kwargs", {}).get("region_name"),
        "access_key_id": parsed.get("key"),
        "secret_access_key": parsed.get("secret"),
        "session_token": parsed.get("token"),
        "allow_http": parsed.get("endpoint_url", "").startswith("http://") and "true",
    }
    given = " ".join(options or ()).lower()  # each option has several spellings
    added = {f"AWS_{name.upper()}": value for name, value in converted.items() if value and name not in given}
    if "AWS_ENDPOINT" in added:
        added["AWS_ENDPOINT_URL"] = added.pop("AWS_ENDPOINT")
    return str(url._replace(user_info="", query="")), added | (options or {})


def _literal_or_decoded(filesystem: Any, path: str, *, for_reading: bool) -> str:
    """Decide whether the percent signs of a dataset's URL belong to its name.

    Arrow's URLs are percent-encoded, and so are those of `Path.as_uri()`, so datasets exist under decoded names. The
    name that exists wins. No encoder escapes a letter or digit, so writing to `run%31` never changes `run1`.
    """
    from pyarrow.fs import FileType

    decoded = unquote(path)
    if decoded == path or not re.fullmatch(_ENCODED_PATH, path) or re.search("[\0\ufffd]", decoded):
        return path
    is_encoded = not any(re.match(r"(?a)[\w./-]", unquote(escape)) for escape in re.findall("%..", path))
    has_literal, has_decoded = (info.type != FileType.NotFound for info in filesystem.get_file_info([path, decoded]))
    if has_literal and not is_encoded:
        return path
    if has_decoded and (has_literal or not (is_encoded or for_reading)):
        raise ValueError(f"the URL may mean {path} or {decoded}; pass one of these paths together with filesystem=")
    return decoded if has_decoded or (is_encoded and not has_literal) else path


def _checked(location: str, path: str) -> str:
    """Return a resolved path, unless the filesystem has cut it off at a `#` or `?`, so that it names other data."""
    tail = re.search(r"[#?][^/:]*", split_url(location).path.partition("::")[0])
    if tail and tail[0] not in path:
        raise ValueError(f"the filesystem of {redact(location)} does not support {tail[0][0]!r} in a URL")
    return path


def _s3fs_options(user_info: str, query: str) -> dict[str, Any]:
    """Convert the credentials and options of an S3 URL from Arrow's syntax."""
    given = dict(parse_qsl(query[1:].replace("+", "%2B"), keep_blank_values=True))
    if unknown := given.keys() - _S3_OPTIONS:
        raise ValueError(f"unknown option {min(unknown)!r}; valid options are {', '.join(_S3_OPTIONS)}")
    given = {name: value for name, value in given.items() if value}
    if user_info:
        key, _, secret = user_info.partition(":")
        given |= {"access_key": unquote(key), "secret_key": unquote(secret)}
    options: dict[str, Any] = {}
    if endpoint := given.get("endpoint_override"):
        options["endpoint_url"] = endpoint if "://" in endpoint else f"{given.get('scheme', 'https')}://{endpoint}"
    if "region" in given:
        options["client_kwargs"] = {"region_name": given["region"]}
    names = {"access_key": "key", "secret_key": "secret", "session_token": "token"}
    return options | {names[name]: given[name] for name in names if name in given}
