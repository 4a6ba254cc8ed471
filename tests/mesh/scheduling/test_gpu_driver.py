"""Tasks, actors and training ranks see their assigned GPUs, with a GPU driver that reads the device list only once."""

import os
import pathlib

import pytest

import zmesh
from tests.until import until
from zmesh import train
from zmesh.train.torch import TorchTrainer

pytestmark = pytest.mark.slow

SETUPS = {
    "indexes": ("CUDA_VISIBLE_DEVICES", ["3", "5"]),
    "uuids": ("CUDA_VISIBLE_DEVICES", ["GPU-aa", "GPU-bb"]),
    "mig": ("CUDA_VISIBLE_DEVICES", ["MIG-aa", "MIG-bb"]),
    "amd": ("HIP_VISIBLE_DEVICES", ["0", "1"]),
}


@pytest.fixture(scope="module", params=SETUPS)
def names(request, tmp_path_factory):
    variable, names = SETUPS[request.param]
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        patch.setenv(variable, ",".join(names))
        patch.setenv("FAKE_DEV", str(tmp_path_factory.mktemp("dev")))
        with zmesh.init("local", num_cpus=2):
            yield names


def devices():
    from tests import fake_gpu_driver

    return fake_gpu_driver.devices()


def look():
    return devices(), zmesh.get_runtime_context().get_accelerator_ids()["GPU"], os.getpid()


def test_each_task_sees_only_its_assigned_gpus_regardless_of_earlier_tasks(names):
    assert zmesh.cluster_resources()["GPU"] == 2
    for count in (0, 1, 2, 0, 2, 1):
        for seen, booked, _ in zmesh.get([zmesh.remote(num_gpus=count)(look).remote() for _ in range(4)]):
            assert seen == booked
            assert len(seen) == count
            assert set(seen) <= set(names)


def test_actors_see_one_gpu_each_and_idle_workers_release_theirs(names):
    zmesh.get(zmesh.remote(look).remote())
    *_, pid = zmesh.get(zmesh.remote(num_gpus=2)(look).remote())

    @zmesh.remote(num_gpus=1)
    class Model:
        def look(self):
            return look()

    models = [Model.remote() for _ in names]
    assert sorted(seen for seen, *_ in zmesh.get([model.look.remote() for model in models])) == [
        [name] for name in names
    ]
    until(lambda: not pathlib.Path(f"/proc/{pid}").exists())
    for model in models:
        zmesh.kill(model)


def variables():
    return {name: text for name, text in os.environ.items() if name.endswith("_VISIBLE_DEVICES")}, zmesh.get_gpu_ids()


@pytest.mark.parametrize("count", [0, 2])
def test_changing_visible_devices_affects_neither_gpu_ids_nor_later_tasks(names, count):
    @zmesh.remote(num_cpus=2, num_gpus=count)
    def script(change):
        before = variables()
        os.environ.pop("CUDA_VISIBLE_DEVICES")
        os.environ.update(change)
        assert zmesh.get_gpu_ids() == before[1]
        return before

    changes = [{"CUDA_VISIBLE_DEVICES": "7"}, {}, {"HIP_VISIBLE_DEVICES": "7", "ROCR_VISIBLE_DEVICES": "7"}, {}]
    first, *later = zmesh.get([script.remote(change) for change in changes])
    assert [str(gpu) for gpu in first[1]] == names[:count]
    assert later == [first] * 3


def test_a_runtime_env_does_not_override_the_gpu_assignment(names):
    everything = {"env_vars": dict.fromkeys(["CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"], ",".join(names))}

    @zmesh.remote(num_gpus=1, runtime_env=everything)
    class Model:
        def look(self):
            return look()[:2]

    models = [Model.remote() for _ in names]
    assert sorted(zmesh.get([model.look.remote() for model in models])) == [([name], [name]) for name in names]
    for model in models:
        zmesh.kill(model)
    assert zmesh.get(zmesh.remote(runtime_env=everything)(look).remote())[:2] == (names, [])


def ranks(trainer, loaded=None):
    """Return for each rank (the devices that it sees, the one that `train.torch.get_device` would select)."""

    def function(loaded=loaded):
        from zmesh.train.context import current

        train.report({"seen": devices(), "own": devices()[current().rank_info.devices[0]]})

    class Collect(train.UserCallback):
        def after_report(self, run_context, metrics, checkpoint):
            reports.extend((report["seen"], report["own"]) for report in metrics)

    reports = []
    scaling = train.ScalingConfig(num_workers=2, use_gpu=True)
    trainer(lambda: function(), scaling_config=scaling, run_config=train.RunConfig(callbacks=[Collect()])).fit()
    return reports


class WithoutTorch(TorchTrainer):
    _modules = ()

    def _setup(self):
        return None


def test_training_workers_of_non_torch_frameworks_see_only_their_own_gpu(names):
    assert ranks(train.DataParallelTrainer) == [([name], name) for name in names]


def test_torch_ranks_see_all_gpus_of_their_host_but_only_their_own_mig_device(names):
    assert ranks(WithoutTorch) == [([name] if "MIG" in name else names, name) for name in names]


def test_torch_ranks_keep_their_own_gpu_if_an_import_has_initialized_cuda(names):
    class Import:
        def __reduce__(self):
            return devices, ()

    assert ranks(WithoutTorch, Import()) == [([name], name) for name in names]
