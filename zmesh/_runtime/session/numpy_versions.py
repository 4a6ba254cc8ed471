"""Explains unpickling errors caused by mixed NumPy versions: an older NumPy may not load a newer one's pickles."""

import contextlib
import os
import sys
from typing import TYPE_CHECKING

from zmesh._runtime.host import machine
from zmesh.exceptions import MeshError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface

STATUS_TIMEOUT_S = 2.0
# Substrings of the unpickling errors that a NumPy version mismatch causes.
_SYMPTOMS = ("named 'numpy.", "module 'numpy", "BitGenerator", "SeedSequence")


def add_note(error: BaseException, session: "SessionInterface", of_program: str = "") -> None:
    """If a NumPy version mismatch may have caused an exception, add a note that lists the versions in use.

    Args:
        of_program: the driver's NumPy version, if this is a worker.
    """
    if not isinstance(error, ImportError | AttributeError | TypeError | ValueError) or isinstance(error, MeshError):
        return
    text = error.args[0] if error.args and type(error.args[0]) is str else ""
    if not any(symptom in text for symptom in _SYMPTOMS):
        return
    own_version = getattr(sys.modules.get("numpy"), "__version__", None) or machine.numpy_version()
    # `add_note` fails on an exception with frozen attributes.
    with contextlib.suppress(MeshError, AttributeError):
        members = session.status(STATUS_TIMEOUT_S).get("members", ())
        locations = {member["numpy"]: f"on {member['address']}" for member in members if member["state"] == "alive"}
        locations[of_program] = "in the program"
        others = [
            f"{version} {location}" for version, location in locations.items() if version not in ("", own_version)
        ]
        if others:
            error.add_note(
                f"NumPy has version {own_version} in this process (on {os.uname().nodename}), but {', '.join(others)}. "
                "Values pickled by one version may not load in another: install the same version on all hosts"
            )
