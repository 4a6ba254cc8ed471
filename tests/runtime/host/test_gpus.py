"""GPU detection from the drivers' files and from environment variables, and the names of GPU models."""

import os

import pytest

from zmesh import get_gpu_ids
from zmesh._runtime.host import capacity, gpus
from zmesh._runtime.host.gpus import CUDA, HIP, ROCR
from zmesh._wire.constraints import UNIT
from zmesh.exceptions import ConfigError


@pytest.fixture(autouse=True)
def no_gpus(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {key: value for key, value in os.environ.items() if "VISIBLE" not in key})
    for name in ("NVIDIA_GPUS", "AMD_NODES", "AMD_DEVICE"):
        monkeypatch.setattr(gpus, name, str(tmp_path / name))


def install(folder, file, *texts):
    for index, text in enumerate(texts):
        (folder / str(index)).mkdir(parents=True)
        (folder / str(index) / file).write_text(text)


def detected():
    total = capacity.total_resources({})
    return total.get("GPU", 0) // UNIT, [name.partition(":")[2] for name in total if name.startswith("accelerator")]


@pytest.mark.parametrize(
    ("text", "ids"),
    [
        *((text, []) for text in ("", "-1", "NoDevFiles", "none", "-1,0")),
        ("3, 5,", [3, 5]),
        ("0,2,-1,1", [0, 2]),
        ("GPU-8932f937,1,MIG-GPU-ab/1/0", ["GPU-8932f937", 1, "MIG-GPU-ab/1/0"]),
    ],
)
@pytest.mark.parametrize("variable", [CUDA, HIP])
def test_visible_devices_env_var_is_parsed_as_the_gpu_driver_parses_it(variable, text, ids):
    os.environ[variable] = text
    assert get_gpu_ids() == ids
    assert detected() == (len(ids), [])


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({CUDA: "4,6"}, {CUDA: "6"}),
        ({HIP: "4,6", CUDA: "0"}, {HIP: "6", CUDA: "6"}),
        ({ROCR: "4,6"}, {ROCR: "4,6", HIP: "1", CUDA: "1"}),
        ({ROCR: "4,5,6", HIP: "0,2"}, {ROCR: "4,5,6", HIP: "2", CUDA: "2"}),
    ],
)
def test_selecting_the_second_gpu_sets_every_relevant_env_var(before, after):
    os.environ.update(before)
    gpus.select(gpus.visible()[1:])
    assert {key: value for key, value in os.environ.items() if "VISIBLE" in key} == after


@pytest.mark.parametrize(
    ("model", "name"),
    [
        ("NVIDIA A100-SXM4-40GB", "A100"),
        ("Tesla V100-SXM2-16GB", "V100"),
        ("NVIDIA H100 80GB HBM3", "H100"),
        ("NVIDIA A10G", "A10G"),
        ("NVIDIA RTX PRO 6000 Blackwell Server Edition", "RTX-PRO-6000"),
        ("NVIDIA RTX A6000", "RTX-A6000"),
        ("Quadro RTX 8000", "RTX-8000"),
        ("NVIDIA GeForce RTX 3090 Ti", "GeForce-RTX-3090-Ti"),
        ("GeForce GTX 1080", "GTX-1080"),
        ("NVIDIA TITAN V", "TITAN-V"),
        ("", ""),
    ],
)
def test_gpu_models_are_named_as_in_ray(model, name):
    assert gpus.accelerator_type(model) == name


def test_nvidia_gpus_are_detected_from_the_nvidia_drivers_list(tmp_path):
    assert detected() == (0, [])
    install(tmp_path / "NVIDIA_GPUS", "information", "Model: \t\t NVIDIA L4\nIRQ: 9\n", "Model: NVIDIA RTX A6000\n", "")
    os.environ[HIP] = "0"  # means nothing to this driver
    assert detected() == (3, ["L4", "RTX-A6000"])
    os.environ[CUDA] = "-1"
    assert detected() == (0, [])


def test_amd_gpus_are_detected_only_if_their_device_file_exists(tmp_path):
    cpu, mi210, other = "simd_count 0\ndevice_id 0\n", "simd_count 416\ndevice_id 29711\n", "simd_count 8\n"
    install(tmp_path / "AMD_NODES", "properties", cpu, mi210, other)
    assert detected() == (0, [])
    (tmp_path / "AMD_DEVICE").touch()
    assert detected() == (2, ["AMD-Instinct-MI210"])


@pytest.mark.parametrize("variable", [CUDA, HIP, ROCR])
def test_num_gpus_cannot_exceed_the_visible_devices_env_var(variable):
    assert capacity.total_resources({"num_gpus": 8})["GPU"] == 8 * UNIT
    os.environ[variable] = "2,5"
    assert capacity.total_resources({"num_gpus": 2})["GPU"] == 2 * UNIT
    with pytest.raises(ConfigError, match=f"num_gpus is 3, but {variable}=2,5 names only 2"):
        capacity.total_resources({"num_gpus": 3})
