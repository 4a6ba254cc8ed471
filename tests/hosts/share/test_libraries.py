"""CPython's own tests, and programs that other people have written, in a mount."""

import pytest

from tests.hosts.share.machines import finish

pytestmark = pytest.mark.slow

# The tests of CPython that fail in a mount, but not in a local directory.
KNOWN = {"shutil": [], "tempfile": [], "pathlib": [], "glob": []}


@pytest.mark.parametrize("module", KNOWN)
def test_cpython(lab, module):
    program = rf"""
        import re
        def failures():
            os.mkdir(folder := os.path.abspath(socket.gethostname()))
            command = ["/usr/bin/python3", "-m", "unittest", "test.test_{module}"]
            with open("report", "w") as report:
                subprocess.run(command, cwd=folder, env=os.environ | {{"TMPDIR": folder}}, stdout=report, stderr=report)
        def on_host(host):
            try:
                on(host, failures)
            except PermissionError as error:
                assert "leaves the shared directories" in str(error)
            assert re.search(r"Ran \d\d+ tests", read("report"))
            return {{*re.findall(r"(?m)^(?:FAIL|ERROR): (\w+)", read("report"))}}
        local = on_host(0)
        print(*sorted(on_host(1) - local))
    """
    process = lab.program(program)
    assert finish(process, 600).split() == KNOWN[module], (process.directory / "report").read_text()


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
