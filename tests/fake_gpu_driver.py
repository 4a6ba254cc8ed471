"""Stands in for a GPU driver library. Like CUDA, it reads its device list once per process, and keeps a device open."""

import os

_devices = None
_open = []


def devices():
    """Initialize the driver if that has not happened, and return the devices that this process can use."""
    global _devices
    if _devices is None:
        text = os.environ.get("HIP_VISIBLE_DEVICES", os.environ.get("CUDA_VISIBLE_DEVICES", "all"))
        _devices = [name for name in text.split(",") if name]
        _open.append(os.open(os.path.join(os.environ["FAKE_DEV"], "nvidiactl"), os.O_CREAT))
    return _devices
