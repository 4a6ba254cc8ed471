"""The scan for modules that other processes cannot import."""

import sys
import threading
import types
from concurrent.futures import ThreadPoolExecutor

from zmesh._runtime.values import importability


def test_list_of_unimportable_modules_is_complete_while_another_thread_is_scanning(monkeypatch):
    scanner, concurrent_result = threading.current_thread(), []

    def is_found(name, *_):
        if name == "generated" and threading.current_thread() is scanner:
            with ThreadPoolExecutor(1) as pool:
                concurrent_result.extend(pool.submit(importability.unimportable).result())
        return name != "generated"

    monkeypatch.setattr(importability, "_scanned", importability._ScannedModules())
    monkeypatch.setattr(importability, "_is_found", is_found)
    monkeypatch.setitem(sys.modules, "generated", types.ModuleType("generated"))
    assert importability.unimportable() == (b"generated",)
    assert concurrent_result == [b"generated"]
