"""On Windows, `import zmesh` succeeds, and the first use of it raises one error that says what to do."""

MESSAGE = (
    "zmesh does not run natively on Windows. Use WSL 2: run `wsl --install`, and then install Python and zmesh inside "
    "that Linux system"
)
_IMPORTABLE = ("zmesh.exceptions",)


class ImportBlocker:
    """An entry of `sys.meta_path` that refuses zmesh's modules, before one of them fails to import `fcntl`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Raise ImportError for a module of zmesh, and leave all others to the next finder."""
        if name.startswith("zmesh.") and name not in _IMPORTABLE:
            raise ImportError(MESSAGE)
