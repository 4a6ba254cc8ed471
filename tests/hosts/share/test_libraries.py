"""CPython's own tests, and programs that other people have written, in a mount."""

import pytest

from tests.hosts.share.machines import finish
from tests.mesh.util import cpython

pytestmark = pytest.mark.slow

# Runs those tests of a module whose position has a given remainder. The one that is left out checks how many
# descriptors glob holds, and waits for over 10,000 replies in turn.
SLICE = """
import sys, unittest
def flat(suite):
    return [suite] if isinstance(suite, unittest.TestCase) else [case for part in suite for case in flat(part)]
module, first, step = sys.argv[1:]
cases = flat(unittest.defaultTestLoader.loadTestsFromName(f"test.test_{module}"))
cases = [case for case in cases if not case.id().endswith("test_glob_many_open_files")]
unittest.TextTestRunner().run(unittest.TestSuite(cases[int(first) :: int(step)]))
"""
PARTS = {"shutil": 1, "tempfile": 1, "pathlib": 4, "glob": 1}
PROCESSES = 6  # of each part: they mostly wait for replies


@pytest.mark.parametrize(("module", "part"), [(module, part) for module in PARTS for part in range(PARTS[module])])
def test_cpython(lab, module, part):
    program = rf"""
        import re
        def start(n):
            os.mkdir(folder := os.path.abspath(f"{{socket.gethostname()}}-{{n}}"))
            command = [sys.executable, "-c", {SLICE!r}, "{module}"]
            command += [str({part * PROCESSES} + n), "{PARTS[module] * PROCESSES}"]
            with open(f"report{{n}}", "w") as out:
                variables = os.environ | {{"TMPDIR": folder, "PYTHONPATH": {cpython.FOLDER!r}}}
                return subprocess.Popen(command, cwd=folder, env=variables, stdout=out, stderr=out)
        def run():
            for process in [*map(start, range({PROCESSES}))]:
                process.wait()
        def failures(host):
            try:
                on(host, run)
            except PermissionError as error:
                assert "leaves the shared directories" in str(error)
            report = "".join(read(f"report{{n}}") for n in range({PROCESSES}))
            assert len(re.findall(r"(?m)^Ran [1-9]\d* test", report)) == {PROCESSES}, report
            return {{*re.findall(r"(?m)^(?:FAIL|ERROR): (\w+)", report)}}, report
        (local, _), (mounted, report) = failures(0), failures(1)
        assert mounted <= local, report
    """
    finish(lab.program(program), 280)


PROGRAMS = {
    "git": """
        git = "git -c user.name=me -c user.email=me@example.org"
        run = lambda script: subprocess.check_output(script, shell=True, text=True, stderr=subprocess.STDOUT)
        on(1, run, f"{git} init a && cd a && seq 9999 >file && {git} add . && {git} commit -m one")
        on(2, run, f"{git} clone a b && cd b && echo >>file && {git} commit -am two && {git} gc")
        assert everywhere(lambda host: run("cd b && git fsck && git log --format=%s").split()) == [["two", "one"]] * 3
    """,
    "h5py and zarr": """
        import h5py, numpy as np, zarr
        def extend(name):
            with h5py.File("data.h5", "a") as file:
                file[name] = np.arange(100_000)
                return sum(int(file[key][-1]) for key in file)
        assert [on(n % 3, extend, str(n)) for n in range(1, 6)] == [99_999 * n for n in range(1, 6)]
        zarr.create_array("z", shape=(3, 40), chunks=(1, 10), dtype="i4")
        everywhere(lambda host: zarr.open("z").__setitem__(host, host + 1))
        assert everywhere(lambda host: zarr.open("z")[:].sum()) == [240] * 3
    """,
    "pyarrow": """
        import pyarrow as pa, pyarrow.parquet as pq
        everywhere(lambda host: pq.write_to_dataset(pa.table({"k": [1, 2] * 500, "x": range(1000)}), "table", ["k"]))
        assert everywhere(lambda host: len(pq.read_table("table", memory_map=True))) == [3000] * 3
    """,
    "from_pretrained": """
        os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = os.environ["HF_HUB_OFFLINE"] = "1"
        def weights(is_new):
            from transformers import BertConfig, BertModel
            if is_new:
                model = BertModel(BertConfig(hidden_size=48, num_hidden_layers=1))
                model.save_pretrained("model")
            else:
                model = BertModel.from_pretrained("model")
            return [tensor.sum().item() for tensor in model.parameters()]
        for _ in range(2):
            assert on(1, weights, True) == on(2, weights, False)
    """,
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_library(lab, name):
    finish(lab.program(PROGRAMS[name]), 600)
