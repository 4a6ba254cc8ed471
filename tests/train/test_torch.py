"""TorchTrainer, its helpers, and libraries that discover their ranks as under torchrun."""

import contextlib
import importlib
import os
import pathlib
import random
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import numpy as np
import pytest

import zmesh
from zmesh import train
from zmesh._runs import key_values
from zmesh._runs.metrics import plain
from zmesh.exceptions import ConfigError, WorkerGroupError
from zmesh.train import ScalingConfig
from zmesh.train.torch import TorchConfig, TorchTrainer, prepare_data_loader, prepare_model

pytestmark = pytest.mark.slow
torch = pytest.importorskip("torch", reason=".ci/run installs it")

TWO = ScalingConfig(num_workers=2)


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


def fit(loop: Any, workers: int = 2, **settings: Any) -> Any:
    return TorchTrainer(loop, scaling_config=ScalingConfig(num_workers=workers), **settings).fit().return_value


def weights(batch_size: int) -> list[float]:
    """Train on 64 samples in their order, and return the weights."""
    train.torch.enable_reproducibility()
    x = torch.linspace(-1, 1, 64).reshape(-1, 1)
    data = torch.utils.data.TensorDataset(x, x.square())
    loader = prepare_data_loader(torch.utils.data.DataLoader(data, batch_size=batch_size))
    model = prepare_model(torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        for inputs, expected in loader:
            optimizer.zero_grad()
            (model(inputs) - expected).square().mean().backward()
            optimizer.step()
    return [value for parameter in model.parameters() for value in parameter.flatten().tolist()]


def test_two_ranks_match_one_rank_with_twice_the_batch_size() -> None:
    assert fit(lambda: weights(8)) == pytest.approx(fit(lambda: weights(16), workers=1), abs=1e-6)


def test_a_prepared_loader_reshuffles_each_epoch_and_handles_nested_batches() -> None:
    def loop() -> list[list[int]]:
        data = [{"n": number, "pair": (number, str(number))} for number in range(8)]
        loader = prepare_data_loader(torch.utils.data.DataLoader(data, batch_size=2, shuffle=True))
        assert len(loader) == 2
        epochs = []
        for epoch in range(2):
            loader.sampler.set_epoch(epoch)
            epochs.append([number for batch in loader for number in batch["n"].tolist()])
        return epochs

    first, second = fit(loop)
    assert len(set(first)) == len(set(second)) == 4
    assert first != second


def test_a_rank_that_dies_during_a_collective_is_reported_as_the_root_cause() -> None:
    def loop() -> None:
        if torch.distributed.get_rank() == 1:
            os._exit(3)
        torch.distributed.barrier()

    with pytest.raises(WorkerGroupError, match="rank 1 of 2: ActorDiedError") as caught:
        fit(loop)
    assert next(iter(caught.value.worker_failures)) == 1


def test_accelerate_finds_its_ranks() -> None:
    accelerate = pytest.importorskip("accelerate")

    def loop() -> tuple[int, list[int]]:
        accelerator = accelerate.Accelerator(cpu=True)
        return accelerator.num_processes, accelerator.gather(torch.tensor([accelerator.process_index])).tolist()

    assert fit(loop) == (2, [0, 1])


def test_fabric_finds_its_ranks() -> None:
    lightning_fabric_module = (
        importlib.import_module("lightning_fabric") if importlib.util.find_spec("lightning_fabric") else None
    )
    if lightning_fabric_module is None:
        pytest.skip("needs lightning-fabric")

    def loop() -> tuple[int, float]:
        fabric = lightning_fabric_module.Fabric(accelerator="cpu", devices=2, strategy="ddp")
        fabric.launch()
        return fabric.world_size, float(fabric.all_reduce(torch.tensor(float(fabric.global_rank)), reduce_op="sum"))

    assert fit(loop) == (2, 1.0)


PROGRAM = """
import torch
from zmesh import train
from zmesh.train.torch import TorchTrainer

def loop():
    assert train.get_checkpoint().to_dict() == {"rank": 0}
    train.report({"sum": train.collective.broadcast_from_rank_zero(7) + train.get_context().get_world_rank()})
    return torch.distributed.get_world_size()

run = train.RunConfig(name="same")
first = train.Checkpoint.from_dict({"rank": train.get_context().get_world_rank()})
here = train.ScalingConfig(num_workers=0)
result = TorchTrainer(loop, scaling_config=here, run_config=run, resume_from_checkpoint=first).fit()
print(result.return_value, result.metrics)
"""


@pytest.mark.parametrize("launcher", [[], ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]])
def test_zero_workers_run_in_process_and_under_torchrun(launcher: list[str], tmp_path: pathlib.Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, *launcher, str(tmp_path / "program.py")]
    process = subprocess.run(command, capture_output=True, text=True, check=False, cwd=tmp_path)
    size = 2 if launcher else 1
    assert sorted(process.stdout.splitlines()) == [f"{size} {{'sum': 7}}", f"{size} {{}}"][:size], process.stderr


def test_invalid_torch_settings_are_rejected_in_the_driver() -> None:
    with pytest.raises(ConfigError, match="backend must be one of gloo, nccl"):
        TorchConfig(backend="glue")
    with pytest.raises(ConfigError, match="timeout_s must be positive"):
        TorchConfig(timeout_s=0)
    with pytest.raises(ConfigError, match='"ddp", "fsdp" or None'):
        prepare_model(torch.nn.Linear(1, 1), parallel_strategy="both")


def test_a_loader_with_a_batch_sampler_or_without_batching_is_sharded() -> None:
    def loop() -> list[Any]:
        data, torch_data = list(range(10)), torch.utils.data
        distributed_sampler = torch_data.DistributedSampler(data, shuffle=False)
        loaders = [
            torch_data.DataLoader(
                data, batch_sampler=torch_data.BatchSampler(torch_data.SequentialSampler(data), 3, False)
            ),
            torch_data.DataLoader(
                data, batch_sampler=torch_data.BatchSampler(torch_data.SequentialSampler(data), 3, True)
            ),
            torch_data.DataLoader(data, batch_sampler=torch_data.BatchSampler(distributed_sampler, 4, False)),
            torch_data.DataLoader(torch.arange(10), batch_size=None),
        ]
        with pytest.raises(ConfigError, match=r"a list as batch_sampler .* add_dist_sampler=False"):
            prepare_data_loader(torch_data.DataLoader(data, batch_sampler=[[0, 1], [2]]))
        return [[batch.tolist() for batch in prepare_data_loader(loader)] for loader in loaders]

    assert fit(loop) == [[[0, 2, 4], [6, 8]], [[0, 2, 4]], [[0, 2, 4, 6], [8]], [0, 2, 4, 6, 8]]


@pytest.mark.parametrize("differs", [False, True])
def test_splitting_a_sampler_raises_if_the_ranks_have_different_indices(differs) -> None:
    def loop() -> None:
        first, torch_data = differs * torch.distributed.get_rank(), torch.utils.data
        for indices in ([8, 9], [first, 2]):
            list(prepare_data_loader(torch_data.DataLoader(range(10), sampler=torch_data.SubsetRandomSampler(indices))))

    with pytest.raises(WorkerGroupError, match="different indices") if differs else contextlib.nullcontext():
        fit(loop)


def test_a_custom_sampler_is_split_and_draws_no_other_rows() -> None:
    class Shuffled:
        def __len__(self):
            return 6

        def __iter__(self):
            return iter(np.random.permutation(6).tolist())

    def loop() -> Any:
        np.random.seed(train.get_context().get_world_rank())
        samplers = [list(range(6)), Shuffled(), torch.utils.data.SequentialSampler(range(6))]
        loaders = [prepare_data_loader(torch.utils.data.DataLoader(range(16), sampler=one)) for one in samplers]
        ranks = [None, None]
        torch.distributed.all_gather_object(ranks, [[int(batch) for batch in loader] for loader in loaders])
        return [sorted(first + second) for first, second in zip(*ranks, strict=True)], np.random.random()

    assert fit(loop) == ([list(range(6))] * 3, np.random.RandomState(0).random())


def test_the_mesh_store_answers_like_that_of_torch() -> None:
    def answers(store):
        choose, results = random.Random(0).choice, []
        for _ in range(300):
            key, first, second = choose("abc"), choose(["", "1", "7"]), choose(["1", "7"])
            method, *arguments = choose(
                [
                    ("set", key, second),
                    ("add", key, 6),
                    ("compare_set", key, first, second),
                    ("delete_key", key),
                    ("check", [key, "a"]),
                    ("get" if store.check([key]) else "delete_key", key),
                ]
            )
            results.append(getattr(store, method)(*arguments))
        return results

    from zmesh._runs.mesh_store import MeshStore

    store = MeshStore(actor := key_values.start(), timedelta(seconds=0.1))
    assert answers(torch.distributed.PrefixStore("p", store)) == answers(torch.distributed.HashStore())
    with pytest.raises(RuntimeError, match="no rank has set missing"):
        store.get("missing")
    zmesh.kill(actor)
    with pytest.raises(torch.distributed.DistStoreError, match="the store of rank 0 is lost"):
        store.get("a")


def test_the_indices_of_a_random_sampler_are_split() -> None:
    def loop() -> Any:
        data, torch_data = list(range(1000)), torch.utils.data
        torch.manual_seed(train.get_context().get_world_rank())
        samplers = [
            torch_data.RandomSampler(data, num_samples=100),
            torch_data.WeightedRandomSampler([1] * 50 + [0] * 950, 50, replacement=False),
            torch_data.SubsetRandomSampler(range(7)),
        ]
        loaders = [prepare_data_loader(torch_data.DataLoader(data, sampler=sampler)) for sampler in samplers]
        epochs = [[int(batch) for batch in loader] for loader in (*loaders, loaders[0])]
        ranks = [None, None]
        torch.distributed.all_gather_object(ranks, epochs)
        return [sorted(first + second) for first, second in zip(*ranks, strict=True)]

    limited, weighted, subset, next_epoch = fit(loop)
    assert len(limited) == len(set(limited)) == 100
    assert next_epoch != limited
    assert weighted == list(range(50))
    assert (len(subset), set(subset)) == (8, set(range(7)))


def test_a_loader_accepts_the_shard_of_an_iterable_dataset() -> None:
    class Numbers(torch.utils.data.IterableDataset):
        def __iter__(self) -> Iterator[int]:
            return iter(range(8))

    def loop() -> Any:
        loaders = [torch.utils.data.DataLoader(train.get_dataset_shard(name), 2) for name in ("numbers", "tensors")]
        return [len(batch) for batch in prepare_data_loader(loaders[0])], len(loaders[1])

    datasets = {"numbers": Numbers(), "tensors": torch.utils.data.TensorDataset(torch.arange(8))}
    assert TorchTrainer(loop, scaling_config=TWO, datasets=datasets).fit().return_value == ([2, 2], 2)


def test_a_reported_multi_element_tensor_is_a_detached_copy() -> None:
    counts = torch.zeros(2, requires_grad=True)
    reported = plain({"counts": counts})["counts"]
    counts.data += 1
    assert (reported.tolist(), reported.requires_grad) == ([0, 0], False)


@pytest.mark.parametrize("starts_server", [False, True])
def test_ranks_on_one_node_share_a_store_at_the_master_port(starts_server):
    def loop():
        from datetime import timedelta

        rank, address = (
            train.get_context().get_world_rank(),
            (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])),
        )
        store = torch.distributed.TCPStore(*address, 2, starts_server and rank == 0, timedelta(seconds=30))
        store.set(str(rank), f"from {rank}")
        value = store.get(str(1 - rank))
        torch.distributed.barrier()
        return address[0], value

    assert fit(loop) == ("127.0.0.1", b"from 1")
