"""Status records that this process's actors publish for monitoring tools, e.g. the state of each submitted job."""

from zmesh._wire.rows import ActorReport, Row

# Published status records as JSON strings, by topic; each list is replaced, never modified.
facts: dict[str, list[str]] = {}


def rows() -> list[Row]:
    """Return a monitoring row for each published status record."""
    return [ActorReport(topic, fact) for topic, published in facts.items() for fact in published]
