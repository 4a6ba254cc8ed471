"""Programs with a pretrained model. `python programs.py plain|zmesh STEPS` writes their results to results.json.

Each step has all rows in its global batch, so any number of ranks gives the same weights, if they exchange gradients.
"""

import json
import os
import sys
from pathlib import Path

import lightning
import torch
from accelerate import Accelerator
from safetensors.torch import load_file
from torch.utils.data import DataLoader
from transformers import AutoModel, AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
RATE = 0.1


def sentences():
    return Path(os.environ.get("TUNE_ORIG_WORKING_DIR", ""), "sentences.csv").read_text().splitlines()[1:]


def tokenize(texts):
    return AutoTokenizer.from_pretrained(MODEL)(list(texts), padding="max_length", max_length=12, return_tensors="pt")


def rows():
    return [{"input_ids": ids, "labels": int(n < 3)} for n, ids in enumerate(tokenize(sentences()).input_ids)]


def batch_size():
    return len(sentences()) // int(os.environ.get("WORLD_SIZE", "1"))


def classifier():
    torch.manual_seed(0)
    settings = {"num_hidden_layers": 1, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    return AutoModelForSequenceClassification.from_pretrained(MODEL, **settings)


class Embed:
    def __init__(self):
        self.model = AutoModel.from_pretrained(MODEL)

    def __call__(self, batch):
        return {"vector": self.model(torch.tensor(batch["input_ids"].tolist())).pooler_output[:, :2]}


def with_transformers(config, callbacks=()):
    arguments = TrainingArguments(
        "out",
        max_steps=config["steps"],
        learning_rate=config["rate"],
        per_device_train_batch_size=batch_size(),
        optim="sgd",
        average_tokens_across_devices=False,  # it would multiply the loss of this model by the number of ranks
        report_to="none",
    )
    trainer = Trainer(classifier(), arguments, train_dataset=rows(), callbacks=list(callbacks))
    trainer.train()
    return trainer.model.classifier.bias.tolist()


def with_accelerate(config):
    accelerator, original = Accelerator(), classifier()
    optimizer, loader = torch.optim.SGD(original.parameters(), RATE), DataLoader(rows(), batch_size())
    model, optimizer, loader = accelerator.prepare(original, optimizer, loader)
    for _ in range(config["steps"]):
        for batch in loader:
            optimizer.zero_grad()
            accelerator.backward(model(**batch).loss)
            optimizer.step()
    return original.classifier.bias.tolist()


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = classifier()

    def training_step(self, batch):
        return self.model(**batch).loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), RATE)


def with_lightning(config, **options):
    module = Module()
    trainer = lightning.Trainer(max_epochs=config["steps"], logger=False, enable_checkpointing=False, **options)
    trainer.fit(module, DataLoader(rows(), batch_size()))
    return module.model.classifier.bias.tolist()


def plainly(config):
    return {
        "data": Embed()(tokenize(sentences()))["vector"].flatten().tolist(),
        "transformers": with_transformers(config),
        "tune": [bias for rate in (0.2, 0.4) for bias in with_transformers(config | {"rate": rate})],
        "accelerate": with_accelerate(config),
        "lightning": with_lightning(config),
    }


def on_zmesh(config):
    import zmesh
    from zmesh import train, tune
    from zmesh.train.huggingface.transformers import RayTrainReportCallback
    from zmesh.train.lightning import RayDDPStrategy, RayLightningEnvironment
    from zmesh.train.torch import TorchTrainer

    def trainer(loop, ranks=2):
        return TorchTrainer(loop, train_loop_config=config, scaling_config=train.ScalingConfig(num_workers=ranks))

    def reporting(config):
        with_transformers(config, [RayTrainReportCallback()])

    def distributed(config):
        return with_lightning(config, strategy=RayDDPStrategy(), plugins=[RayLightningEnvironment()])

    def saved_bias(result):
        return load_file(f"{result.checkpoint.path}/checkpoint/model.safetensors")["classifier.bias"].tolist()

    zmesh.init(num_cpus=2)
    tokens = zmesh.data.read_csv("sentences.csv").map_batches(lambda batch: tokenize(batch["text"]))
    vectors = tokens.map_batches(Embed, batch_size=2, concurrency=2).take_batch(100)["vector"]
    result = trainer(reporting).fit()
    assert {"rng_state_0.pth", "rng_state_1.pth"} <= {*os.listdir(f"{result.checkpoint.path}/checkpoint")}
    space = {"train_loop_config": {"rate": tune.grid_search([0.2, 0.4])}}
    trials = tune.Tuner(trainer(reporting, 1), param_space=space).fit()
    return {
        "data": vectors.flatten().tolist(),
        "transformers": saved_bias(result),
        "tune": [bias for trial in trials for bias in saved_bias(trial)],
        "accelerate": trainer(with_accelerate).fit().return_value,
        "lightning": trainer(distributed).fit().return_value,
    }


if __name__ == "__main__":
    run = plainly if sys.argv[1] == "plain" else on_zmesh
    Path("results.json").write_text(json.dumps([run({"steps": int(steps), "rate": RATE}) for steps in sys.argv[2:]]))
