"""Programs with a model from Hugging Face give the results that they give without zmesh."""

import json
import shutil
from pathlib import Path

import pytest

from tests.laptop import PLACES, Project

pytestmark = pytest.mark.slow
PROGRAMS = Path(__file__).with_name("programs.py").read_text()
STEPS = (3, 2)  # the second run finds a later checkpoint of the first


@pytest.fixture(scope="module")
def model():
    """Download the model. Return its directory, and the variables with which a host finds it by name."""
    from huggingface_hub import constants, snapshot_download

    files = ["*.json", "vocab.txt", "model.safetensors"]
    folder = snapshot_download("sentence-transformers/all-MiniLM-L6-v2", allow_patterns=files)
    return folder, {"HF_HUB_CACHE": constants.HF_HUB_CACHE, "HF_HUB_OFFLINE": "1"}


def results_of(project, *arguments):
    words = "rain", "music", "bread", "trains", "chess", "rivers", "maps", "tea"
    (project.path / "sentences.csv").write_text("text\n" + "".join(f"I like {word}\n" for word in words))
    project.run(PROGRAMS, *arguments)
    return json.loads((project.path / "results.json").read_text())


@pytest.fixture(scope="module")
def expected(model, tmp_path_factory):
    return results_of(Project(tmp_path_factory.mktemp("plain"), "one host"), "plain", *STEPS)


@pytest.mark.parametrize("place", PLACES)
def test_two_runs_in_one_directory_have_the_plain_results(model, expected, tmp_path, place):
    project = Project(tmp_path, place, **model[1])
    for steps, plain in zip(STEPS, expected, strict=True):
        (results,) = results_of(project, "zmesh", steps)
        assert results == {name: pytest.approx(values, abs=1e-5) for name, values in plain.items()}


PRELOADED = """
import sys, zmesh
zmesh.init(num_cpus=1, preload=["datasets"])
print(zmesh.get(zmesh.remote(lambda: "multiprocess" in sys.modules).remote()))
"""


def test_the_key_that_multiprocess_draws_does_not_cancel_preloading(tmp_path):
    assert Project(tmp_path, "one host").run(PRELOADED).stdout == "True\n"


LOADER = """
import zmesh
from zmesh import serve

class Model:
    def __init__(self):
        from transformers import PretrainedConfig
        PretrainedConfig.from_pretrained("my-model")
    def __call__(self, batch):
        return batch

zmesh.init(num_cpus=2)
"""


def test_a_dataset_loads_a_large_model_folder_and_serve_names_the_remedy(model, tmp_path):
    project = Project(tmp_path, "laptop", **model[1])
    shutil.copytree(model[0], project.path / "my-model")
    project.run(LOADER + "zmesh.data.range(1).map_batches(Model).take()")
    error = project.run(LOADER + "serve.run(serve.deployment(Model).bind(), route_prefix=None)", status=1).stderr
    assert "is not in the snapshot" in error, error
    assert "working_dir" in error
