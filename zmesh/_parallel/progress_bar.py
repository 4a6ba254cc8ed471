"""Progress bars, drawn by tqdm, which is imported on first use."""

import operator
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from zmesh._api import functions as api
from zmesh._base.extras import missing_package
from zmesh._base.tracebacks import USER_FACING_ERRORS, shorten, shortened

if TYPE_CHECKING:
    from zmesh._runtime.session.object_ref import ObjectRef


@shortened
def progress[T](refs: "Iterable[ObjectRef[T]]", **options: Any) -> "list[ObjectRef[T]]":
    """Show a progress bar until all refs have a value or an error, and return them as a list in the order given.

    Args:
        refs: A list of ObjectRefs.
        options: Arguments for tqdm, such as `desc="fits"` or `disable=True`.

    Raises:
        ConfigError: tqdm is not installed.

    Example:
        >>> double = zmesh.remote(lambda x: 2 * x)
        >>> zmesh.get(zmesh.progress([double.remote(x) for x in range(3)], disable=True))
        [0, 2, 4]
    """
    refs = list(refs)
    with _bar(total=len(refs), unit="task", **options) as bar:
        for _ in api.as_completed(refs):
            bar.update()
    return refs


def with_progress[T](results: Iterator[T], inputs: tuple[Iterable[Any], ...], name: str) -> Iterator[T]:
    """Yield the results of a `map` over these inputs, showing a progress bar from the first `next`."""
    known = [length for one in inputs if (length := operator.length_hint(one, -1)) >= 0]
    try:
        with _bar(total=min(known, default=None), desc=name) as bar:
            for result in results:
                bar.update()
                yield result
    except USER_FACING_ERRORS as error:
        shorten(error)
        raise


def _bar(**options: Any) -> Any:
    try:
        from tqdm.auto import tqdm
    except ImportError as error:
        raise missing_package("a progress bar", "tqdm") from error
    return tqdm(**options)
