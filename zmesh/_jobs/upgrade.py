"""Brings stored job records into the current format.

Format 1 pickles objects. Later formats store {field: value}, and from format 3 on an order includes its "format".
"""

import json
from typing import Any, ClassVar

from zmesh._base.formats import check_format
from zmesh._jobs.record import SENT

FORMAT = 4


class _Format1:
    """An object of format 1, whose pickle lists its values without their names."""

    names: ClassVar[str]

    def __setstate__(self, values: list[Any]) -> None:
        self.fields = dict(zip(self.names.split(), values, strict=True))


class Order(_Format1):
    """What `zmesh.stored` loads in place of an order of format 1."""

    names = "job_id name command restarts num_cpus directory package environment home metadata submitted_s resources"


class Record(_Format1):
    """What `zmesh.stored` loads in place of a record of format 1."""

    names = "order attempt moved version node state over started_s ended_s exit_code why stop deleted output written"


def upgrade(
    order: dict[str, Any] | Order, state: dict[str, Any] | Record, what: str
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the fields of a stored order and of its record. Those that are absent have their defaults.

    The two are saved separately, so their formats may differ.

    Raises:
        ConfigError: A newer release has written the order, which `what` names.
    """
    order_fields = dict(order.fields if isinstance(order, Order) else order)
    state_fields = state.fields if isinstance(state, Record) else state
    version = order_fields.pop("format", 2)
    check_format(version, FORMAT, what)
    if version < 3:
        _unpack_settings(order_fields)
    if version < 4:
        _describe_directories(order_fields)
    return order_fields, {name: value for name, value in state_fields.items() if name != "order"}


def _unpack_settings(order: dict[str, Any]) -> None:
    """Give their own fields to the settings that formats 1 and 2 keep in the user's variables and metadata."""
    variables = order["environment"] = dict(order["environment"])
    metadata = order["metadata"] = dict(order["metadata"])
    order["id"] = order.pop("job_id")
    variables.pop("_ZMESH_JOB_SCRIPTS", None)
    runtime = json.loads(variables.pop("ZMESH_JOB_RUNTIME_ENV", "{}"))
    order["runtime_env"] = runtime.get("runtime_env", {})
    order["is_env_for_tasks"] = runtime.get("for_tasks", False)
    order["has_ray_semantics"] = runtime.get("ray", False)
    order["has_separate_stderr"] = metadata.pop("zmesh.separate_stderr", None) is not None
    order["is_followed"] = metadata.pop("zmesh.followed", None) is not None or order["has_separate_stderr"]
    metadata.pop("zmesh.returns_files", None)  # the same as the root of the upload
    if upload := variables.pop("ZMESH_JOB_COPY", None):
        order["upload"] = tuple(json.loads(upload))


def _describe_directories(order: dict[str, Any]) -> None:
    """Up to format 3, an upload is one directory, whose files are in the package."""
    order.pop("script_checksums", None)
    if upload := order.get("upload"):
        order["upload"] = {"root": upload[0], "named": [], "directories": [(upload[0], SENT)], "is_packaged": True}
