"""transformers: `hyperparameter_search` with ASHA. The serial path trains with each learning rate in turn."""

import os

os.environ["HF_HUB_OFFLINE"] = "1"

import torch
from job import PARALLEL, finish, size, start_ray
from ray import tune
from ray.tune.schedulers import ASHAScheduler
from transformers import Trainer, TrainingArguments

RATES = size([0.01, 0.3], [0.01, 0.02, 0.05, 0.1, 0.2, 0.3])


class Line(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.slope = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x, labels):
        return {"loss": ((self.slope * x - labels) ** 2).mean()}


def trainer(**settings):
    rows = [{"x": n / 16, "labels": n / 8} for n in range(16)]
    arguments = TrainingArguments("out", eval_strategy="epoch", save_strategy="no", disable_tqdm=True, **settings)
    return Trainer(model_init=lambda: Line(), args=arguments, train_dataset=rows, eval_dataset=rows)


def loss(rate):
    plain = trainer(learning_rate=rate)
    plain.train()
    return plain.evaluate()["eval_loss"]


start_ray()
if PARALLEL:
    best = trainer().hyperparameter_search(
        lambda _: {"learning_rate": tune.grid_search(RATES)},
        backend="ray",
        n_trials=1,
        scheduler=ASHAScheduler(metric="objective", mode="min"),
    )
    finish([best.objective, best.hyperparameters["learning_rate"]])
else:
    finish(min([loss(rate), rate] for rate in RATES))
