"""Runs the examples in the docstrings of an installed Ray on zmesh, and prints the share that passes.

    zmesh as-ray python -m tests.upstream.ray_docstrings RAY_DIRECTORY [PATTERN]

RAY_DIRECTORY is the package `ray` of an installed wheel. Its files are only parsed, never imported. PATTERN is a
regular expression that selects examples by name. Run this in a network namespace that has only a loopback interface.

An example is the docstring of a name marked `@PublicAPI`, or of a public method of such a class. It passes if its
doctests and `testcode` blocks raise nothing unexpected and print what it shows. Statements that Ray's own tests skip
are skipped, and the way in which a dataset or a plan displays itself is not compared. Examples that name a URL, need a
GPU or import a package that is not installed are left out, and so are the FRAGMENTS.
"""

import ast
import contextlib
import doctest
import io
import os
import pkgutil
import re
import signal
import sys
import tempfile
import textwrap
import typing
from collections import Counter
from pathlib import Path

import numpy

TIMEOUT_S = 90
NEEDS_MORE = re.compile(
    r"(s3|gs|example|hf|local)://|[\"']https?://(?!localhost|127)|num_gpus=[1-9]|use_gpu=True|\"GPU\""
)
FRAGMENTS = ("actor.ActorMethod.options",)  # they use variables that they do not define, so they fail on Ray too
DISPLAYS = re.compile(r"Dataset\(|shape: \(|\+- |-------- |Operator \d")
BLOCK = re.compile(r"^( *)\.\. (testcode|testoutput)::.*\n((?:\1 +.*\n|[ ]*\n)*)", re.MULTILINE)
FLAGS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE


def docstrings(root):
    """Yield (name, docstring) for the public API."""
    for path in sorted(root.rglob("*.py")):
        module, text = ".".join(path.relative_to(root).with_suffix("").parts), path.read_text()
        if "PublicAPI" not in text or not (">>>" in text or "testcode" in text) or "examples" in path.parts:
            continue
        for node in ast.parse(text).body:
            if any("PublicAPI" in ast.unparse(mark) for mark in getattr(node, "decorator_list", ())):
                yield f"{module}.{node.name}", ast.get_docstring(node) or ""
                for member in node.body if isinstance(node, ast.ClassDef) else ():
                    if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef) and member.name[0] != "_":
                        yield f"{module}.{node.name}.{member.name}", ast.get_docstring(member) or ""


def steps_of(docstring):
    """Return [source, mode of `compile`, expected output or None, whether it must raise] for each step."""
    steps, is_skipped = [], False
    for _, kind, body in BLOCK.findall(docstring + "\n"):
        options = "".join(re.findall(r"^ *:\w+:.*\n", body, re.MULTILINE))
        body = textwrap.dedent(re.sub(r"^ *:\w+:.*\n", "", body, flags=re.MULTILINE)).strip("\n") + "\n"
        if kind == "testcode":
            is_skipped = "skipif" in options
            steps += [] if is_skipped else [[body, "exec", None, False]]
        elif steps and not is_skipped and "MOCK" not in options and "SKIP" not in options:
            steps[-1][2] = body
    with contextlib.suppress(ValueError):  # not a valid doctest
        for example in doctest.DocTestParser().get_examples(docstring.replace("+MOCK", "+SKIP")):
            if not example.options.get(doctest.SKIP):
                steps.append([example.source, "single", example.want or None, example.exc_msg is not None])
    return steps


def run(name, steps):
    """Return "" if the steps pass, None if they need a missing package, and otherwise what went wrong."""
    import ray

    names = {"__name__": "__main__", "ray": ray, "np": numpy} | {key: getattr(typing, key) for key in typing.__all__}
    with contextlib.suppress(ImportError, AttributeError):  # doctests see the names of their module
        module = pkgutil.resolve_name("ray." + re.sub(r"\.[A-Z].*|\.\w+$", "", name))
        names |= {key: getattr(module, key) for key in dir(module) if key[0].isupper() or name.endswith(f".{key}")}
    for source, mode, wanted, must_raise in steps:
        printed = io.StringIO()
        try:
            with contextlib.redirect_stdout(printed):
                exec(compile(source.replace("/tmp/", f"{os.getcwd()}/"), "<example>", mode), names)
        except Exception as error:
            if isinstance(error, ModuleNotFoundError) and (error.name or "ray").partition(".")[0] != "ray":
                return None
            if not must_raise:
                return f"{type(error).__name__}: {error}"
        else:
            if must_raise:
                return "nothing was raised"
            if wanted is None or DISPLAYS.search(wanted):
                continue
            pattern = re.sub(r"\n\.\.\.\n$", "...\n", wanted)  # a last line of dots may match nothing
            if not doctest.OutputChecker().check_output(pattern, printed.getvalue(), FLAGS):
                return f"printed {printed.getvalue()!r:.250} instead of {wanted!r:.250}"
    return ""


def time_out(number, frame):
    raise TimeoutError(f"not finished after {TIMEOUT_S} s")


def main(root, pattern=""):
    import ray

    signal.signal(signal.SIGALRM, time_out)
    counts, in_rllib = Counter(), Counter()
    for name, docstring in docstrings(Path(root).resolve()):
        steps = steps_of(docstring)
        code = "".join(step[0] for step in steps)
        if not re.search(pattern, name) or all(re.match(r"(from|import) .*\n$", step[0]) for step in steps):
            continue
        if NEEDS_MORE.search(code) or name in FRAGMENTS:
            counts["left out"] += 1
            continue
        if "ray.init(" in code:
            ray.shutdown()
        else:
            ray.init(num_cpus=8, ignore_reinit_error=True)
        signal.alarm(TIMEOUT_S)
        failure = run(name, steps)
        signal.alarm(0)
        outcome = "left out" if failure is None else "failed" if failure else "passed"
        counts[outcome] += 1
        in_rllib[outcome] += name.startswith("rllib.")
        print(outcome, name, " ".join((failure or "").split())[:600], flush=True)
        if not name.startswith("data."):  # its actors and servers must not meet the next example
            ray.shutdown()
    for title, part in (("all", counts), ("without RLlib", counts - in_rllib)):
        print(f"{title}: {dict(part)}: {part['passed'] / max(1, part['passed'] + part['failed']):.1%} pass")


if __name__ == "__main__":
    directory = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        main(directory, *sys.argv[2:])
