"""The process that runs one measurement of one library. harness.py starts a new one for each turn.

Its only argument is a JSON object with the library, the module and function to call, the parameters, a scratch
directory, and the descriptor of a pipe for the result: {"figures": {name: number}} or {"error": message}.
"""

import importlib
import json
import os
import sys
import traceback
from typing import Any

from perf.support.contenders import BY_NAME
from perf.support.processes import adopt_orphans

ERROR_TEXT_MAX = 4000  # an answer must fit into the pipe, which is read only after we have ended


def answer(order: dict[str, Any]) -> dict[str, Any]:
    """Measure as ordered; whatever goes wrong in a contender becomes the answer."""
    try:
        measure = getattr(importlib.import_module(order["module"]), order["function"])
        return {"figures": measure(BY_NAME[order["contender"]](order["scratch"]), order["parameters"])}
    except Exception as error:  # a contender may fail in any way; the harness reports it
        traceback.print_exc()
        return {"error": f"{type(error).__name__}: {error}"[:ERROR_TEXT_MAX]}


def main() -> None:
    """Keep the pipe from the contender's processes, measure, answer."""
    order = json.loads(sys.argv[1])
    os.set_inheritable(order["pipe"], False)
    adopt_orphans()
    with os.fdopen(order["pipe"], "w") as pipe:
        json.dump(answer(order), pipe)


if __name__ == "__main__":
    main()
