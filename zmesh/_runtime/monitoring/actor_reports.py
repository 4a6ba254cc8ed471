"""The status that this process's actors publish for monitoring tools, such as a job manager's jobs."""

from zmesh._wire.rows import ActorReport, Row

facts: dict[str, list[str]] = {}  # {topic: each fact as JSON}; a list is replaced, never modified


def rows() -> list[Row]:
    """Return a row for each published fact."""
    return [ActorReport(topic, fact) for topic, published in facts.items() for fact in published]
