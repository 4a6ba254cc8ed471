"""A dict with a limit on its size, for caches and for records of recent events."""

from collections import OrderedDict


class BoundedDict[K, V](OrderedDict[K, V]):
    """Forgets its oldest entry when it would exceed `limit`. To keep an entry that is in use, call `move_to_end`."""

    def __init__(self, limit: int) -> None:
        super().__init__()
        self.limit = limit

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        if len(self) > self.limit:
            self.popitem(last=False)
