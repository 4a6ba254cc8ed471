"""What actors of this process have to say of themselves to those that watch, such as the jobs that they keep."""

facts: dict[str, list[str]] = {}  # {kind: each fact as JSON}; a list is replaced, never changed


def rows() -> list[list[str]]:
    """Return all of it."""
    return [["told", kind, fact] for kind, some in facts.items() for fact in some]
