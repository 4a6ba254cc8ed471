"""data-juicer: a recipe with mappers, filters and deduplication. The serial path is its default executor."""

import json
import subprocess
from pathlib import Path

from job import PARALLEL, finish, size, start_ray

Path("in").mkdir()
for part in range(4):
    texts = [f" Note\t{n % 150} from a{n}@example.org {'word ' * (n % 10)}" for n in range(part, size(800, 800_000), 4)]
    Path(f"in/{part}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
recipe = {
    "dataset_path": str(Path("in").absolute()),
    "export_path": str(Path("out/result.jsonl").absolute()),
    "executor_type": "ray" if PARALLEL else "default",
    "np": 1,
    "process": [
        {"clean_email_mapper": {}},
        {"whitespace_normalization_mapper": {}},
        {"text_length_filter": {"min_len": 25, "max_len": 50}},
        {"ray_document_deduplicator" if PARALLEL else "document_deduplicator": {}},
    ],
}
Path("recipe.yaml").write_text(json.dumps(recipe))
start_ray()
subprocess.run(["dj-process", "--config", "recipe.yaml"], check=True)
exported = Path(recipe["export_path"])
files = exported.iterdir() if exported.is_dir() else [exported]
kept = sorted(json.loads(line)["text"] for file in files for line in file.read_text().splitlines())
assert 0 < len(kept) < 150
finish(kept)
