"""Detects this host's GPUs without initializing CUDA or ROCm, and selects those that a process may use.

A GPU driver reads its environment variables once per process, so the variables must be set before the first call to the
GPU driver.

Source: "CUDA Environment Variables" in NVIDIA's programming guide, and "GPU isolation techniques" in AMD's ROCm
documentation.
"""

import contextlib
import itertools
import os
import re
from collections.abc import Callable, Mapping, Sequence

from zmesh import _system

CUDA = "CUDA_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"  # on AMD GPUs, this takes precedence over CUDA_VISIBLE_DEVICES
# The ROCm runtime filters the devices by this variable first. The indexes in the HIP and CUDA variables then refer to
# the filtered list.
ROCR = "ROCR_VISIBLE_DEVICES"
VARIABLES = (CUDA, HIP, ROCR)
NVIDIA_GPUS = _system.NVIDIA_GPUS
AMD_NODES = _system.AMD_NODES
# AMD GPUs count only if this device exists, because a container without GPUs still sees the host's GPU topology.
AMD_DEVICE = "/dev/kfd"
# {PCI device ID: model}. Source: Ray's accelerator types for AMD.
_AMD_INSTINCT = {
    0x66A1: "MI50",
    0x738C: "MI100",
    0x7408: "MI250X",
    0x740C: "MI250X-MI250",
    0x740F: "MI210",
    0x74A0: "MI300A",
    0x74A1: "MI300X-OAM",
    0x74A2: "MI308X-OAM",
    0x74A5: "MI325X-OAM",
    0x74A9: "MI300X-HF",
    0x75A0: "MI350X-OAM",
    0x75A3: "MI355X-OAM",
}


def parse(text: str) -> list[str]:
    """Parse a device list, such as the value of CUDA_VISIBLE_DEVICES.

    As in CUDA, the list ends at the first invalid entry, for example -1.
    """
    names = (name.strip() for name in text.split(","))
    valid = itertools.takewhile(lambda name: name.isdecimal() or name.startswith(("GPU-", "MIG-")), names)
    return list(dict.fromkeys(valid))


def variable() -> str | None:
    """Return the name of the environment variable that selects the GPUs of this process, or None if none is set."""
    candidates = (CUDA,) if _entries(NVIDIA_GPUS) else (HIP, CUDA, ROCR)
    return next((name for name in candidates if name in os.environ), None)


def visible() -> list[str]:
    """Return the GPUs that this process may use, as indexes, UUIDs or MIG names that can be passed to `select`."""
    name = variable()
    if name is None:
        return [str(index) for index in range(len(installed()))]
    devices = parse(os.environ[name])
    return [str(index) for index in range(len(devices))] if name == ROCR else devices


def select(devices: Sequence[str]) -> None:
    """Restrict this process and its future children to a subset of the devices that `visible` returned."""
    os.environ[CUDA] = ",".join(devices)
    # On AMD GPUs, torch ignores CUDA_VISIBLE_DEVICES if either of these variables is set.
    if HIP in os.environ or ROCR in os.environ:
        os.environ[HIP] = os.environ[CUDA]


def ray_leaves_visible(env_vars: Mapping[str, str], *, has_gpus: bool) -> bool:
    """Return whether Ray would leave the GPU environment variables unchanged under this runtime environment."""

    def is_set(name: str) -> bool:
        return env_vars.get(name, os.environ.get(name, "")).lower() in ("1", "true")

    if not has_gpus and not is_set("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"):
        return True
    names = [name for name in VARIABLES if is_set(f"RAY_EXPERIMENTAL_NOSET_{name}")]
    return CUDA in names or (bool(names) and not _entries(NVIDIA_GPUS))


class Allocation:
    """The GPUs allocated to a worker. User code can change the environment variables, but not the allocation."""

    def __init__(self, has_ray_semantics: Callable[[], bool] = bool) -> None:
        self._has_ray_semantics = has_ray_semantics
        # The node may have been started with some GPUs hidden, so its GPU 0 need not be GPU 0 of the machine.
        self._node_devices = visible() if variable() else []
        self._variables = self._unrestricted = {name: os.environ.get(name) for name in VARIABLES}
        self.devices: list[str] = []

    def take(self, indexes: Sequence[int]) -> None:
        """Select GPUs by their indexes in the node's device list."""
        self.devices = [
            self._node_devices[index] if index < len(self._node_devices) else str(index) for index in indexes
        ]
        _assign(self._variables)
        select(self.devices)
        self._variables = {name: os.environ.get(name) for name in VARIABLES}

    def restore(self, env_vars: Mapping[str, str]) -> None:
        """Reset the GPU environment variables to match the allocation.

        Values in `env_vars` take precedence, unless the worker is restricted to allocated GPUs.
        """
        overrides = {name: env_vars[name] for name in VARIABLES if name in env_vars}
        if self._is_unrestricted(env_vars):
            _assign(self._unrestricted | overrides)
        else:
            _assign(self._variables | ({} if self.devices else overrides))

    def _is_unrestricted(self, env_vars: Mapping[str, str]) -> bool:
        return self._has_ray_semantics() and ray_leaves_visible(env_vars, has_gpus=bool(self.devices))


def _assign(variables: Mapping[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        elif os.environ.get(name) != value:
            os.environ[name] = value


def installed() -> list[str]:
    """Return the accelerator type of each GPU that a GPU driver lists. An unknown type is given as ""."""
    nvidia = [_fields(f"{path}/information", ":").get("Model", "") for path in _entries(NVIDIA_GPUS)]
    if nvidia or not os.path.exists(AMD_DEVICE):
        return [*map(accelerator_type, nvidia)]
    nodes = [_fields(f"{path}/properties", " ") for path in _entries(AMD_NODES)]
    models = [_AMD_INSTINCT.get(int(node.get("device_id", 0))) for node in nodes if node.get("simd_count", "0") != "0"]
    return [f"AMD-Instinct-{model}" if model else "" for model in models]


def accelerator_type(model: str) -> str:
    """Return Ray's name for an NVIDIA model.

    The name consists of the upper-case words after the brand, up to and including the first word that contains a digit:
    "NVIDIA A100-SXM4-40GB" is A100. Other models keep their whole name: "NVIDIA GeForce RTX 3090 Ti" is
    GeForce-RTX-3090-Ti.
    """
    words = model.split()
    for end, word in enumerate(words[1:], 1):
        stem = re.split(r"[^A-Z0-9]", word)[0]
        if any(map(str.isdigit, stem)):
            return "-".join([*words[1:end], stem])
        if stem != word:
            break
    return "-".join(words[1:] if words[:1] == ["NVIDIA"] else words)


def _entries(directory: str) -> list[str]:
    try:
        return [f"{directory}/{name}" for name in sorted(os.listdir(directory))]
    except OSError:
        return []


def _fields(path: str, separator: str) -> dict[str, str]:
    with contextlib.suppress(OSError), open(path, errors="replace") as file:
        return {name: value.strip() for name, _, value in (line.partition(separator) for line in file)}
    return {}
