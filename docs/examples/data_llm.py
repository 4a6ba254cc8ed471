"""Answer the prompts of a JSON Lines file with a language model, on a pool of actors.

Shows: a pretrained model that each actor loads once; a small input that is spread over the whole pool.
Needs torch, transformers and the `data` extra. The first run downloads the model, 270 MB.
"""

import json
import os
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

import zmesh

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
COUNTRIES = ("France", "Japan", "Italy", "Spain", "Germany", "Egypt", "Russia", "Greece")


class Generator:
    """Adds the model's answer to each row."""

    def __init__(self) -> None:
        import transformers  # here, because the driver does not need it

        transformers.logging.disable_progress_bar()
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL, padding_side="left")
        self.model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype="float32")

    def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
        """Generate the answers of a batch together."""
        chats = [[{"role": "user", "content": prompt}] for prompt in batch["prompt"]]
        inputs = self.tokenizer.apply_chat_template(
            chats, add_generation_prompt=True, padding=True, return_tensors="pt", return_dict=True
        )
        tokens = self.model.generate(**inputs, max_new_tokens=8, do_sample=False)
        answers = self.tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        return {"prompt": batch["prompt"], "answer": answers, "actor": [os.getpid()] * len(answers)}


def main() -> None:
    """Write some prompts, answer them, and count the rows of each actor."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "prompts.jsonl")
        path.write_text("\n".join(json.dumps({"prompt": f"What is the capital of {name}?"}) for name in COUNTRIES))
        # torch uses one thread for each CPU of its actor.
        rows = zmesh.data.read_json(path).map_batches(Generator, batch_size=2, concurrency=2, num_cpus=1).take_all()
    for row in rows:
        print(row["prompt"], row["answer"])
    print("rows per actor:", *Counter(row["actor"] for row in rows).values())


if __name__ == "__main__":
    main()
