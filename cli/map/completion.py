"""Shell completion for flag values: node names, files and functions."""

import contextlib
import importlib
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # click is needed only during shell completion
    from click import Context, Parameter
    from click.shell_completion import CompletionItem


def members(ctx: "Context", parameter: "Parameter", incomplete: str) -> "list[CompletionItem]":
    """Complete the last name in a comma-separated list of nodes."""
    from click.shell_completion import CompletionItem

    from zmesh import lifecycle
    from zmesh.watch._ids import display_names

    before, comma, last = incomplete.rpartition(",")
    with contextlib.suppress(Exception):
        all_members = lifecycle.status("default")["members"]
        alive = [member for member in all_members if member["state"] == "alive"]
        names = display_names([(one["name"], one["host"], one["address"]) for one in alive])
        return [CompletionItem(f"{before}{comma}{name}") for name in names if name.startswith(last)]
    return []


def files(ctx: "Context", parameter: "Parameter", incomplete: str) -> "list[CompletionItem]":
    """Ask the shell to complete file names."""
    from click.shell_completion import CompletionItem

    return [CompletionItem(incomplete, type="file")]


def functions(ctx: "Context", parameter: "Parameter", incomplete: str) -> "list[CompletionItem]":
    """Complete MODULE:FUNCTION with the modules in the current directory, or the functions of a module."""
    import pkgutil

    from click.shell_completion import CompletionItem

    module, colon, name = incomplete.partition(":")
    if not colon:
        modules = [info.name for info in pkgutil.iter_modules(["."])]
        return [CompletionItem(f"{candidate}:") for candidate in modules if candidate.startswith(module)]
    sys.path.insert(0, "")  # make modules in the current directory importable
    with contextlib.suppress(Exception):
        namespace = vars(importlib.import_module(module))
        public = [key for key, value in namespace.items() if callable(value) and not key.startswith("_")]
        return [CompletionItem(f"{module}:{function}") for function in public if function.startswith(name)]
    return []
