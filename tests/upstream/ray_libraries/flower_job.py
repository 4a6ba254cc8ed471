"""Flower: FedAvg with `run_simulation` and `start_simulation`. It has no serial path, so a loop stands for that."""

import os

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.common import Context, ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.simulation import run_simulation, start_simulation
from job import PARALLEL, finish, size

CLIENTS, ROUNDS, WEIGHTS = size((6, 2, 1), (30, 8, 250_000))
models = []


class Client(NumPyClient):
    def __init__(self, number):
        self.number = number

    def fit(self, parameters, config):
        return [parameters[0] + 2**self.number], 1, {}


def client_fn(context: Context):
    return Client(int(context.node_config["partition-id"])).to_client()


def strategy():
    return FedAvg(
        fraction_evaluate=0,
        min_fit_clients=CLIENTS,
        min_available_clients=CLIENTS,
        initial_parameters=ndarrays_to_parameters([np.zeros(WEIGHTS)]),
        evaluate_fn=lambda number, parameters, config: models.append(float(parameters[0][0])),
    )


if PARALLEL:
    config, resources = ServerConfig(num_rounds=ROUNDS), {"num_cpus": 1, "num_gpus": 0}
    server = ServerApp(server_fn=lambda context: ServerAppComponents(strategy=strategy(), config=config))
    run_simulation(server, ClientApp(client_fn), CLIENTS, backend_config={"client_resources": resources})
    start_simulation(
        client_fn=client_fn, num_clients=CLIENTS, config=config, strategy=strategy(), client_resources=resources
    )
    finish(models)
else:
    models.append(0.0)
    for _ in range(ROUNDS):
        models.append(np.mean([Client(number).fit(models[-1:], {})[0][0] for number in range(CLIENTS)]))
    finish(2 * models)
