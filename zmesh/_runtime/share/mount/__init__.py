"""The side of another host: a FUSE file system. Only `cache.py` and `device.py` do I/O."""
