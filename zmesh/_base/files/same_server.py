"""Lets a host that cannot connect to the program's S3 endpoint, such as a tunnel, use its own address of that server.

Nothing in S3 identifies a server. So the driver creates an empty object at its endpoint, and the worker must find that
at its own before it writes there. A detached actor whose program has ended has no other endpoint to agree with: it
reads and writes at its host's, unless that has failed the test.
"""

import contextlib
import functools
import importlib.util
import io
import os
import pickle
import threading
import time
from typing import Any

from zmesh._base.files import aws
from zmesh._base.files.locations import resolve_arrow, resolve_fsspec
from zmesh._base.urls import join, split_url

TIMEOUT_S = 30.0
POLL_S = 0.2

_is_same: dict[tuple[str, str, str], bool] = {}  # by (the program's endpoint, this host's, the bucket)


def confirm(directory: str) -> bool:
    """Return whether this host uses its own endpoint for a URL in place of the program's.

    Raises:
        OSError: That may be another server.
    """
    url = split_url(directory)
    if url.scheme not in ("s3", "s3a") or "endpoint_override=" in url.query or not aws.is_cut_off():
        return False
    key = aws.sent_endpoint, aws.own_endpoint(), url.host
    if _is_same.get(key) or not aws.has_other_endpoint():
        return True
    _is_same[key] = _finds_marker(directory, default=key not in _is_same)
    if not _is_same[key]:
        raise OSError(
            f"the host {os.uname().nodename} cannot connect to your S3 endpoint {key[0]}, and its own, {key[1]}, "
            f"does not show a test object that your program was asked to write to the bucket {url.host}. If they "
            "are one server, call "
            f'zmesh.init(runtime_env={{"env_vars": {{"{aws.endpoint_variable()}": "{key[1]}"}}}})'
        )
    return True


def _finds_marker(directory: str, *, default: bool) -> bool:
    """Return whether an object of the driver appears at this host's endpoint, or `default` if the program has ended."""
    if not aws.is_driver_running():
        return default
    location = join(directory, f".zmesh-probe-{os.urandom(16).hex()}")
    marker = _Marker(location)
    aws.request_marker(location)
    for _ in range(round(TIMEOUT_S / POLL_S)):  # a count, so that the time for which a laptop sleeps does not matter
        is_running = aws.is_driver_running()
        if marker.exists():
            marker.remove()
            return True
        if not is_running:
            return default
        time.sleep(POLL_S)
    return False


def show_marker(location: str) -> None:
    """In the driver, create the object that a worker has asked for, and remove it unless that does. Returns at once."""

    def show() -> None:
        with contextlib.suppress(Exception), contextlib.ExitStack() as stack:  # the worker raises an error
            marker = _Marker(location)
            marker.create()
            stack.callback(marker.remove)
            for _ in range(round(TIMEOUT_S / POLL_S)):
                if not marker.exists():
                    break
                time.sleep(POLL_S)

    with contextlib.suppress(RuntimeError):  # the interpreter is exiting
        threading.Thread(target=show, name="zmesh-s3-marker", daemon=False).start()


class _Marker:
    """An empty object, accessed with whichever client is installed."""

    def __init__(self, location: str) -> None:
        self._is_arrow = importlib.util.find_spec("s3fs") is None
        self._files, self._path = resolve_arrow(location) if self._is_arrow else resolve_fsspec(location)

    def create(self) -> None:
        if self._is_arrow:
            self._files.open_output_stream(self._path).close()
            return
        with contextlib.suppress(OSError):  # like any first write, it tries to create a missing bucket
            self._files.makedirs(self._path.rpartition("/")[0], exist_ok=True)
        self._files.pipe_file(self._path, b"")

    def exists(self) -> bool:
        return bool(self._files.get_file_info(self._path).is_file if self._is_arrow else self._files.exists(self._path))

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            (self._files.delete_file if self._is_arrow else self._files.rm_file)(self._path)


def redirected[T](client: T) -> T:
    """Return a client of Arrow, s3fs or deltalake, or a copy with this host's endpoint if it needs that.

    None of them can change its endpoint, but each pickles it as a string.
    """
    if not aws.sent_endpoint or aws.own_endpoint() in ("", aws.sent_endpoint):
        return client
    pickler = _EndpointPickler(stream := io.BytesIO())
    try:
        pickler.dump(client)
    except pickle.PicklingError, AttributeError, TypeError:  # a filesystem of the user's
        return client
    return _load(stream.getvalue(), aws.own_endpoint()) if pickler.has_endpoint and aws.is_cut_off() else client


class _EndpointPickler(pickle.Pickler):
    has_endpoint = False

    def persistent_id(self, value: Any) -> int | None:
        if isinstance(value, str) and value == aws.sent_endpoint:
            self.has_endpoint = True
            return 0
        return None


@functools.lru_cache(maxsize=8)  # each client has connections of its own
def _load(pickled: bytes, endpoint: str) -> Any:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, pid: Any) -> str:
            return endpoint

    return Unpickler(io.BytesIO(pickled)).load()
