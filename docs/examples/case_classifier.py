"""Train a text classifier on sentence embeddings, serve it, and kill a replica under load.

The classifier tells which topic of Python's standard library a sentence is about. It learns from the docstrings of the
Python that runs it. Needs torch, transformers, matplotlib and the `data` and `serve` extras, and downloads 90 MB once.
"""

import argparse
import ast
import asyncio
import json
import os
import random
import signal
import sysconfig
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from matplotlib.figure import Figure

import zmesh
from zmesh import serve, train, tune
from zmesh.train.torch import TorchTrainer, prepare_model
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TOPICS = {
    "concurrency": ("asyncio", "concurrent", "multiprocessing", "threading", "queue", "subprocess"),
    "email": ("email", "mailbox", "imaplib", "smtplib", "poplib"),
    "files": ("pathlib", "shutil", "tarfile", "zipfile", "tempfile", "gzip", "bz2", "lzma", "filecmp", "posixpath"),
    "numbers": ("_pydecimal", "fractions", "statistics", "random", "numbers"),
    "testing": ("unittest", "doctest", "pdb", "bdb", "trace"),
    "web": ("http", "urllib", "html", "wsgiref", "xmlrpc", "ipaddress"),
}
EPOCHS, BATCH_SIZE, CLIENTS = 20, 32, 8
Data = dict[str, np.ndarray]  # text, label and embedding, with one row for each sentence


def docstrings(module: str) -> set[str]:
    """Return the first paragraph of each docstring in a module or package, without importing it."""
    library, texts = Path(sysconfig.get_path("stdlib")), set()
    for path in [*library.glob(f"{module}.py"), *library.glob(f"{module}/**/*.py")]:
        for node in () if "test" in path.relative_to(library).parts else ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                words = (ast.get_docstring(node) or "").split("\n\n")[0].split()
                texts |= {" ".join(words)} if len(words) >= 5 else set()
    return texts


def load_rows(limit: int | None) -> list[dict[str, Any]]:
    """Return distinct sentences with their topics, in a fixed random order."""
    labels = {text: label for label, names in enumerate(TOPICS.values()) for name in names for text in docstrings(name)}
    rows = [{"text": text, "label": labels[text]} for text in sorted(labels)]
    random.Random(0).shuffle(rows)
    return rows[:limit]


class Encoder:
    """The pretrained model. Each actor or replica loads it once."""

    def __init__(self) -> None:
        transformers.logging.disable_progress_bar()
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
        self.model = transformers.AutoModel.from_pretrained(MODEL)

    @torch.inference_mode()
    def encode(self, texts: list[str]) -> np.ndarray:
        """Return the normalised mean of the token embeddings of each text."""
        tokens = self.tokenizer(texts, padding=True, truncation=True, max_length=48, return_tensors="pt")
        sums = (self.model(**tokens).last_hidden_state * tokens["attention_mask"].unsqueeze(-1)).sum(dim=1)
        return torch.nn.functional.normalize(sums).numpy()

    def __call__(self, batch: Data) -> Data:
        """Add embeddings to a batch of a dataset."""
        return batch | {"embedding": self.encode(batch["text"].tolist())}


def predict(weights: Data, embeddings: np.ndarray) -> np.ndarray:
    """Return the score of each topic."""
    return embeddings @ weights["weight"].T + weights["bias"]


def accuracy(weights: Data, data: Data) -> float:
    """Return the fraction of the sentences that get the right topic."""
    return float((predict(weights, data["embedding"]).argmax(axis=1) == data["label"]).mean())


def fit(config: dict[str, float], data: Data, after_epoch: Callable[[Data], None]) -> Data:
    """Train a linear classifier, alone or as one rank of several, and return its weights."""
    torch.manual_seed(0)
    inputs, labels = torch.tensor(data["embedding"]), torch.tensor(data["label"])
    linear = torch.nn.Linear(inputs.shape[1], len(TOPICS))
    model = prepare_model(linear)
    optimizer = torch.optim.AdamW(model.parameters(), **config)
    for _ in range(EPOCHS):
        for rows in torch.randperm(len(labels)).split(BATCH_SIZE):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs[rows]), labels[rows]).backward()
            optimizer.step()
        weights = {name: value.numpy().copy() for name, value in linear.state_dict().items()}
        after_epoch(weights)
    return weights


def trial(config: dict[str, float], training: Data, validation: Data) -> None:
    """Report the validation accuracy after each epoch, so that Tune can stop poor trials early."""
    fit(config, training, lambda weights: tune.report({"accuracy": accuracy(weights, validation)}))


def train_rank(config: dict[str, float]) -> Data:
    """Train on this rank's share of the rows. The ranks average their gradients."""
    shard = {name: np.asarray(train.get_dataset_shard(name)) for name in ("embedding", "label")}
    return fit(config, shard, lambda weights: train.report({"accuracy": accuracy(weights, shard)}))


@serve.deployment(num_replicas=2, max_ongoing_requests=BATCH_SIZE, idempotent=True)
class Embedder:
    """Embeds the texts of concurrent requests in one call of the model."""

    def __init__(self) -> None:
        self.encoder = Encoder()

    @serve.batch(max_batch_size=BATCH_SIZE)
    async def __call__(self, texts: list[str]) -> list[np.ndarray]:
        """Return the embeddings. Callers pass one text and get one embedding."""
        return list(await asyncio.to_thread(self.encoder.encode, texts))

    def process(self) -> tuple[str, int]:
        """Return the node and the process ID of this replica."""
        return zmesh.get_runtime_context().get_node_id(), os.getpid()


@serve.deployment(max_ongoing_requests=BATCH_SIZE, idempotent=True)
class Classifier:
    """Handles HTTP requests, with the help of the embedder."""

    def __init__(self, embedder: Any, weights: Data) -> None:
        self.embedder, self.weights = embedder, weights

    async def __call__(self, request: Any) -> dict[str, float]:
        """Return the score of each topic for the text in the request."""
        embedding = await self.embedder.remote((await request.json())["text"])
        return dict(zip(TOPICS, predict(self.weights, embedding).tolist(), strict=True))


def kill_a_replica() -> None:
    """Kill one replica of the embedder, on whichever host it runs."""
    node, pid = serve.get_deployment_handle("Embedder", "topics").process.remote().result()
    kill = zmesh.remote(lambda: os.kill(pid, signal.SIGKILL))
    zmesh.get(kill.options(num_cpus=0, scheduling_strategy=NodeAffinitySchedulingStrategy(node)).remote())


def load_test(texts: list[str], seconds: float) -> list[tuple[int, float, float, list[float]]]:
    """Send requests from several clients, which never retry. Return each one's text, start, duration and scores."""
    start, responses = time.monotonic(), []

    def client(row: int) -> None:
        while (sent := time.monotonic() - start) < seconds:
            with urllib.request.urlopen(serve.address(), json.dumps({"text": texts[row]}).encode()) as response:
                responses.append((row, sent, time.monotonic() - start - sent, list(json.load(response).values())))
            row = (row + CLIENTS) % len(texts)

    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = pool.map(client, range(CLIENTS))
        time.sleep(seconds / 3)
        kill_a_replica()
        list(clients)  # raises if a request has failed
    return responses


def draw(weights: Data, test: Data, starts: tuple[float, ...], durations: tuple[float, ...], killed: float) -> None:
    """Plot the accuracy for each topic, and the latency of each request."""
    figure = Figure(figsize=(8, 3), layout="constrained")
    left, right = figure.subplots(1, 2, width_ratios=(1, 2))
    is_right = predict(weights, test["embedding"]).argmax(axis=1) == test["label"]
    left.barh(list(TOPICS), [is_right[test["label"] == label].mean() for label in range(len(TOPICS))])
    left.set(xlabel="test sentences classified correctly", xlim=(0, 1))
    left.xaxis.set_major_formatter("{x:.0%}")
    left.invert_yaxis()
    right.plot(starts, 1000 * np.array(durations), ".", markersize=2)
    right.axvline(killed, color="C3", linewidth=1, label="a replica is killed")
    right.set(xlabel="seconds", ylabel="latency, ms", ylim=(0, None))
    right.legend(frameon=False)
    for axes in (left, right):
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig("classifier.png", dpi=110)


def main() -> None:
    """Embed, tune, train, serve and check."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, help="use only this many sentences")
    parser.add_argument("--seconds", type=float, default=18, help="duration of the load test")
    options = parser.parse_args()

    rows = load_rows(options.rows)
    dataset = zmesh.data.from_items(rows, override_num_blocks=len(rows) // (4 * BATCH_SIZE) + 1)
    data = dataset.map_batches(Encoder, batch_size=BATCH_SIZE, concurrency=2).take_batch(len(rows))
    fifth = len(rows) // 5
    test, validation, training = (
        {name: column[part] for name, column in data.items()}
        for part in (slice(fifth), slice(fifth, 2 * fifth), slice(2 * fifth, None))
    )
    print(f"embedded {len(rows):,} sentences")

    space = {"lr": tune.grid_search([0.003, 0.01, 0.03, 0.1]), "weight_decay": tune.grid_search([0.0, 0.1])}
    search = tune.with_parameters(trial, training=training, validation=validation)
    config = tune.maximize(search, space, metric="accuracy").best.config
    print(f"best of 8 trials: {config}")

    datasets = {name: data[name][fifth:] for name in ("embedding", "label")}
    scaling = train.ScalingConfig(num_workers=2)
    trainer = TorchTrainer(train_rank, train_loop_config=config, datasets=datasets, scaling_config=scaling)
    weights = trainer.fit().return_value
    score, baseline = accuracy(weights, test), np.bincount(test["label"]).max() / fifth
    print(f"test accuracy: {score:.0%}; always guessing the most common topic: {baseline:.0%}")

    serve.start(http_options={"port": 0})
    serve.run(Classifier.bind(Embedder.bind(), weights), name="topics")
    asked, starts, durations, scores = zip(*load_test(test["text"].tolist(), options.seconds), strict=True)
    serve.shutdown()
    error = abs(predict(weights, test["embedding"][list(asked)]) - scores).max()
    print(f"{len(asked):,} requests succeeded while a replica was killed; scores within {error:.0e} of those offline")
    if score < 2 * baseline or error > 1e-3:
        raise SystemExit("the classifier is not accurate enough, or the served scores are wrong")
    draw(weights, test, starts, durations, options.seconds / 3)


if __name__ == "__main__":
    main()
