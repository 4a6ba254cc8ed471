"""The text of `repr(dataset)`. It may read the footers or first rows of a few files, but never executes the plan."""

from collections.abc import Sequence
from contextlib import suppress

from zmesh.data._engine import plan
from zmesh.data._engine.plan import Limit, Materialized, Node, Read
from zmesh.data._engine.tables.blocks import arrow_schema
from zmesh.data._engine.tables.schemas import unify_schemas

MAX_FILES = 16  # the footers of more files would take too long, especially in object storage
MAX_COLUMNS = 20
MAX_PLAN_LINES = 20


def summarize(class_name: str, name: str | None, node: Node) -> str:
    """Return a line with what is known about the rows, followed by the plan. Unreadable files are not an error."""
    files = {
        path
        for operator in plan.walk(node)
        if isinstance(operator, Read) and operator.files
        for path in operator.files()
    }
    fields = [] if name is None else [f"name={name}"]
    rows, schema, lines = None, None, []
    if len(files) <= MAX_FILES:
        with suppress(Exception):  # executing the dataset reports the error
            rows, schema = plan.known_row_count(node), _known_schema(node)
    fields.append(f"num_rows={'?' if rows is None else rows}")
    if files:
        fields.append(f"num_files={len(files)}")
    if schema:
        fields.append(f"schema={{{_shorten(schema, MAX_COLUMNS, ', ')}}}")
    elif columns := plan.known_columns(node):
        fields.append(f"columns=[{_shorten(columns, MAX_COLUMNS, ', ')}]")
    if not isinstance(node, Materialized):
        with suppress(Exception):
            lines = "\n".join(plan.explain_lines(node)).splitlines()
    return _shorten([f"{class_name}({', '.join(fields)})", *lines], 1 + MAX_PLAN_LINES, "\n")


def _known_schema(node: Node) -> list[str] | None:
    """Return "name: type" for each column, or None if only an execution can find the types."""
    if isinstance(node, Limit):
        return _known_schema(node.input)
    if isinstance(node, Materialized):
        schema = unify_schemas([block.schema for block in node.blocks])
    elif isinstance(node, Read) and node.schema is not None:
        schema = node.schema()
    else:
        return None
    return [f"{field.name}: {_type_name(field.type)}" for field in arrow_schema(schema)]


def _type_name(kind: object) -> str:
    """Return the name of an Arrow type. That of a tensor type is shortened to the form `float[3, 2]`."""
    shape, value_type = getattr(kind, "shape", None), getattr(kind, "value_type", None)
    return f"{value_type}{list(shape)}" if shape and value_type else str(kind)


def _shorten(items: Sequence[str], limit: int, separator: str) -> str:
    more = [f"... {len(items) - limit} more"] if len(items) > limit else []
    return separator.join([*items[:limit], *more])
