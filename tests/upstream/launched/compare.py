"""Unchanged programs give their serial results under `zmesh launch`, from a laptop with default settings.

Needs root and the packages of requirements.txt: `.ci/run launched`.
"""

import os
import random
import re
import shutil
from pathlib import Path

import pytest

from tests.hosts.share.machines import FULL, UID, Machines

pytestmark = pytest.mark.slow

ON_HOSTS = ("sklearn", "scipy", "tqdm", "emcee", "mdanalysis", "datasets", "datasets_disk", "xarray")
OTHERS = {
    "xarray_options": "xarray.core.options",
    "datasets_cache": "add its directory to ZMESH_SHARE",
    "distributed": "zmesh: a Dask cluster ran on",
}


@pytest.fixture(scope="module")
def lab():
    with Machines(FULL, FULL) as machines:
        yield machines


def run(lab, script, files=None):
    """Return the output of a script in a new project, and the last line of its errors."""
    directory = lab.project()
    shutil.copy(Path(__file__).with_name("programs.py"), lab.path(0, directory))
    for name, text in (files or {}).items():
        lab.path(0, f"{directory}/{name}").write_text(text)
        os.chown(lab.path(0, f"{directory}/{name}"), UID, UID)
    process = lab.start(0, script, directory)
    output, errors = process.communicate(timeout=400)
    print(errors)
    assert process.returncode == 0
    return output, "".join(errors.splitlines()[-1:])


@pytest.mark.parametrize("name", [*ON_HOSTS, *OTHERS])
def test_the_result_equals_the_serial_one(lab, name):
    output, line = run(lab, f"zmesh launch python programs.py {name} 4")
    assert output == run(lab, f"python programs.py {name} 1")[0]
    assert re.search(OTHERS.get(name, r"^zmesh: \d+ calls went to [12] hosts?$"), line), line


GUIDE = Path(__file__).parents[3] / "docs/guides/launch.md"
RULES = {
    "Makefile": "all: a.sam b.sam\n"
    "%.sam: %.fq ref.fa.bwt\n\tbwa mem ref.fa $< 2>/dev/null | grep -v ^@PG > $@; hostname > $*.host\n"
    "ref.fa.bwt: ref.fa\n\tbwa index $< 2>/dev/null\n",
    "Snakefile": "rule all:\n  input: 'a.sam', 'b.sam'\n"
    "rule index:\n  input: 'ref.fa'\n  output: 'ref.fa.bwt'\n  shell: 'bwa index {input}'\n"
    "rule align:\n  input: '{x}.fq', 'ref.fa.bwt'\n  output: '{x}.sam'\n  threads: 2\n"
    "  shell: 'bwa mem -t {threads} ref.fa {input[0]} | grep -v ^@PG > {output}; hostname > {wildcards.x}.host'\n",
}


def recipe(tool):
    """Return the command in the guide's row for a tool."""
    return re.search(rf"^\| {tool} \|.*\| `(.*)` \|$", GUIDE.read_text(), re.MULTILINE)[1]


@pytest.mark.parametrize(("tool", "serial"), [("make", "make"), ("Snakemake", "snakemake -c 1")])
def test_a_workflow_equals_the_serial_one(lab, tool, serial):
    genome = "".join(random.Random(1).choices("ACGT", k=2000))
    files = RULES | {"ref.fa": f">chr\n{genome}\n"}
    files |= {f"{name}.fq": f"@r\n{genome[at : at + 80]}\n+\n{'I' * 80}\n" for name, at in (("a", 100), ("b", 900))}
    results = [run(lab, f"{command} >&2; cat a.sam b.sam a.host", files)[0] for command in (serial, recipe(tool))]
    (*local, laptop), (*remote, host) = map(str.splitlines, results)
    assert (remote, host != laptop) == (local, True)
    assert "80M" in local[-1]


def test_a_dask_cluster_uses_tls_on_all_hosts_and_ends_quietly(lab):
    assert run(lab, "python programs.py cluster 1") == ('[["tls", "host-1"], ["tls", "host-2"]]\n', "")


def test_a_dask_worker_is_restarted(lab):
    output, line = run(lab, "zmesh launch python programs.py restarts 1", {"own.py": "def double(x): return 2 * x"})
    assert output == '["again", 4]\n'
    assert OTHERS["distributed"] in line


def test_a_dask_cluster_has_its_own_scratch_directories_and_plain_output(lab):
    program = "import distributed\nwith distributed.Client() as client: client.submit(print, 'text').result()"
    script = "mkdir -p /tmp/dask-scratch-space; zmesh launch python main.py"
    assert run(lab, script, {"main.py": program}) == ("text\n", "zmesh: a Dask cluster ran on 2 hosts")


SCRIPT = """
import multiprocessing, os, pathlib
{top}
def work(_):
    return {call}
if __name__ == "__main__":
    with multiprocessing.Pool(4) as pool:
        print(set(pool.map(work, range(8), 1)))
"""


@pytest.mark.parametrize(
    ("top", "outcome"),
    [
        ("TEXT = os.environ.get('MY_API_KEY')", "8 calls went"),
        ("TEXT = pathlib.Path('text').read_text()", "8 calls went"),
        ("TEXT = pathlib.Path('../text').read_text()", "is not shared"),
        ("TEXT = os.path.exists('../text')", "is not shared"),
    ],
)
def test_the_top_of_a_script_may_depend_on_the_laptop(lab, top, outcome):
    files = {"main.py": SCRIPT.format(top=top, call="TEXT")}
    before = "echo a > text; echo b > ../text; export MY_API_KEY=c;"
    output, line = run(lab, f"{before} zmesh launch python main.py", files)
    assert output == run(lab, f"{before} python main.py", files)[0]
    assert outcome in line


def test_a_call_raises_if_it_returns_the_name_of_a_packages_temporary_file(lab):
    files = {"main.py": SCRIPT.format(top="import urllib.request", call="urllib.request.urlretrieve('data:,a')[0]")}
    assert "which only its host has" in run(lab, "! zmesh launch python main.py 2>&1", files)[0]
    assert "8 calls went" in run(lab, "ZMESH_PER_HOST=/tmp zmesh launch python main.py", files)[1]


def test_optuna_shares_its_journal(lab):
    output, line = run(lab, recipe("Optuna").replace("study.py", "programs.py optuna 4"))
    assert (output, line) == ("20\n", "zmesh: 4 calls went to 2 hosts")


def test_a_notebook_uses_the_hosts(lab):
    import nbformat

    cells = ["import multiprocessing, socket\ndef host(_): return socket.gethostname()"]
    cells += ["with multiprocessing.Pool() as pool: assert host(0) not in pool.map(host, range(8))"]
    notebook = nbformat.v4.new_notebook(cells=[*map(nbformat.v4.new_code_cell, cells)])
    run(lab, recipe("Notebooks").replace("lab", "execute n.ipynb"), {"n.ipynb": nbformat.writes(notebook)})


FURTHER = {
    **{name: f"python programs.py {name} JOBS" for name in ("pathos", "p_tqdm", "pqdm", "mpire", "pebble", "pyswarms")},
    "flake8": "flake8 --exit-zero --max-line-length 20 -j JOBS m?.py",
    "isort": "isort -q -j JOBS m?.py; cat m?.py",
    "black": "black -q -W JOBS m?.py; cat m?.py",
    "yapf": "yapf -i -p m?.py; cat m?.py",
}
STAYING = ("mpire", "pebble")


@pytest.mark.parametrize("name", FURTHER)
def test_a_further_package_is_right(lab, name):
    files = {f"m{n}.py": f"import sys, os\nvalue_{n}=[ {n},os.sep,sys.argv ]\n" for n in range(6)}
    output, line = run(lab, f"zmesh launch {FURTHER[name].replace('JOBS', '4')}", files)
    assert output == run(lab, FURTHER[name].replace("JOBS", "1"), files)[0] != ""
    assert line.startswith("zmesh: 0 calls") == (name in STAYING), line
