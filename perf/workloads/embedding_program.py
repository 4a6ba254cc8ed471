"""Embeds the sentences of a CSV file, and prints figures as JSON: `embedding_program.py zmesh|ray|0|1 FILE`.

With 0 or 1, it embeds that half by itself.
"""

import importlib
import json
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import torch
from transformers import AutoModel, AutoTokenizer

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
BATCH = 64


class Embed:
    """Computes mean-pooled embeddings, and records what its process has used before it loads the model."""

    def __init__(self) -> None:
        importlib.import_module("transformers.models.bert.modeling_bert")
        self.costs = {"start_s": time.process_time(), "start_mib": psutil.Process().memory_full_info().uss / 2**20}
        torch.set_num_threads(1)
        self.tokenizer, self.model = AutoTokenizer.from_pretrained(MODEL), AutoModel.from_pretrained(MODEL)

    @torch.no_grad()
    def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
        """Return a vector for each text."""
        tokens = self.tokenizer(list(batch["text"]), padding=True, return_tensors="pt")
        mask = tokens["attention_mask"][..., None]
        vectors = (self.model(**tokens).last_hidden_state * mask).sum(1) / mask.sum(1)
        return {"vector": vectors.numpy()} | {name: [cost] * len(vectors) for name, cost in self.costs.items()}


def main(system: str, path: str) -> None:
    """Run the program. A library then executes a second, small dataset."""
    if system.isdigit():
        texts, embed = Path(path).read_text().splitlines()[1 + int(system) :: 2], Embed()
        batches = again = [embed({"text": texts[start : start + BATCH]}) for start in range(0, len(texts), BATCH)]
        done_at = time.time()
    else:
        importlib.import_module(system).init("local", num_cpus=2)
        data = importlib.import_module(f"{system}.data")
        source = data.read_csv(path)
        if system == "ray":  # two of its actors would leave no CPU for reading
            source = source.materialize()
        batches = list(source.map_batches(Embed, batch_size=BATCH, concurrency=2).iter_batches())
        done_at = time.time()
        again = list(data.from_items([{"text": "again"}]).map_batches(Embed, concurrency=1).iter_batches())
    costs = {name: float(max(max(batch[name]) for batch in batches + again)) for name in ("start_s", "start_mib")}
    total = sum(float(abs(batch["vector"]).sum()) for batch in batches)
    print("RESULT", json.dumps({"done_at": done_at, "total": total, **costs}))


if __name__ == "__main__":
    main(*sys.argv[1:])
