"""Marks the tasks and actors that zmesh runs for itself. Monitoring shows only the user's work.

An actor that runs the user's code is listed, so only its methods are marked. If `__init__` is, its run is recorded only
when it does not succeed. Code that such an actor runs in a thread is shown through `internal.shown_as_task`.

If the detached actors of a marked class hold something of the user's, its attribute `__zmesh_service__` says what, for
`zmesh status` and `zmesh down`.
"""

from typing import Final

OWN: Final = "own"  # the key in the options of such a task, and in the plan of an actor whose `__init__` is marked
SERVICE = "\x01"  # precedes the service, which replaces the class name in the registration of a marked actor's name
_ATTRIBUTE = "__zmesh_own_work__"


def own_work[T](target: T) -> T:
    """Decorate a function, a method, a class with all its methods, or an exception that zmesh handles itself."""
    setattr(target, _ATTRIBUTE, True)
    return target


def is_own_work(target: object) -> bool:
    """Return whether something has that decorator. A mock or a proxy may have every attribute."""
    return getattr(target, _ATTRIBUTE, False) is True
