"""verl: colocated worker groups on CPUs split a batch and reduce over Gloo. The serial path is plain torch."""

import os

import ray
import torch
from job import HOSTS, PARALLEL, finish, size, start_ray
from verl import DataProto
from verl.single_controller.base import Worker
from verl.single_controller.base.decorator import Dispatch, register
from verl.single_controller.ray import (
    RayClassWithInitArgs,
    RayResourcePool,
    RayWorkerGroup,
    create_colocated_worker_cls,
)


@ray.remote
class Policy(Worker):
    def __init__(self, factor):
        super().__init__()
        self.factor = factor

    @register(Dispatch.DP_COMPUTE_PROTO)
    def scale(self, data):
        return DataProto.from_dict({"x": self.factor * data.batch["x"]})

    @register(Dispatch.ONE_TO_ALL)
    def host(self):
        return os.uname().nodename


@ray.remote
class Critic(Worker):
    @register(Dispatch.DP_COMPUTE_PROTO, blocking=False)
    def shares(self, data):
        torch.distributed.init_process_group("gloo")  # with the address and ranks that verl has set
        total = data.batch["x"].sum()
        torch.distributed.all_reduce(total)
        return DataProto.from_dict({"x": data.batch["x"] / total})


values = torch.arange(size(8, 8000), dtype=torch.float64)
if PARALLEL:
    start_ray()
    roles = {"policy": RayClassWithInitArgs(Policy, factor=3), "critic": RayClassWithInitArgs(Critic)}
    pool = RayResourcePool([2 // HOSTS] * HOSTS, use_gpu=False, max_colocate_count=HOSTS)
    groups = RayWorkerGroup(pool, create_colocated_worker_cls(roles), device_name="cpu").spawn(roles.keys())
    scaled = groups["policy"].scale(DataProto.from_dict({"x": values}))
    shares = groups["critic"].shares(scaled).get()
    finish({"scaled": scaled.batch["x"], "shares": shares.batch["x"], "hosts": len(set(groups["policy"].host()))})
else:
    finish({"scaled": 3 * values, "shares": values / values.sum(), "hosts": HOSTS})
