"""Deployments that have no replica because of a failure, and the resulting response to `/-/healthz`."""

import enum

from zmesh.serve._routing.app_table import AppTable


class Outage(enum.StrEnum):
    """The kinds of outage, most severe first. A deployment's status message begins with one, followed by the cause."""

    BROKEN = "no replica has started with the current options"  # requests fail instead of waiting
    FAILING = "cannot start a replica"  # one has started before, so requests wait while the controller retries
    RESTARTING = ""  # matches any other message


def outage_of(messages: list[str]) -> Outage:
    """Return the most severe outage that any of these status messages reports. There must be at least one."""
    return next(kind for kind in Outage if any(message.startswith(kind) for message in messages))


def ingress_outages(table: AppTable) -> list[Outage | None]:
    """Return the outage, if any, of the ingress of each application that serves HTTP."""
    entries = [entry for entry in table.values() if entry.prefix is not None]
    messages = [entry.deployments[entry.ingress].outage for entry in entries]
    return [outage_of([message]) if message else None for message in messages]


def health(table: AppTable, *, may_name: bool) -> tuple[int, str]:
    """Return the status and text for `/-/healthz`. A host fails only if none of its applications can respond.

    Args:
        may_name: Whether the client may learn the names of applications.
    """
    failed = [
        f"{app}/{name}"
        for app, entry in table.items()
        for name, deployment in entry.deployments.items()
        if deployment.outage
    ]
    if not failed:
        return 200, "success"
    text = f"no healthy replica of {', '.join(failed) if may_name else 'a deployment'}"
    outages = ingress_outages(table)
    return (503, text) if outages and None not in outages else (200, f"success, but {text}")
