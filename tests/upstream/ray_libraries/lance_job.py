"""lance-ray: write a table, and read it with a filter. The serial path is Lance itself."""

import lance
import numpy as np
import pyarrow as pa
from job import PARALLEL, finish, size, start_ray

ids = np.arange(size(1000, 4_000_000))
parts = [pa.table({"id": part, "square": part * part % 1009}) for part in np.array_split(ids, size(4, 16))]
start_ray()
results = []
for number in range(size(2, 12)):
    path, condition = f"{number}.lance", f"square < {100 + number}"
    if PARALLEL:
        import lance_ray
        import ray

        is_method = number == size(1, None)  # under zmesh, Dataset.write_lance calls lance-ray
        (ray.data.Dataset.write_lance if is_method else lance_ray.write_lance)(ray.data.from_arrow(parts), path)
        batches = lance_ray.read_lance(path, filter=condition).iter_batches(batch_format="pyarrow", batch_size=None)
        found = pa.concat_tables(batches)
    else:
        found = lance.write_dataset(pa.concat_tables(parts), path).to_table(filter=condition)
    results.append([lance.dataset(path).count_rows(), len(found), found.sort_by("id").slice(0, 1000).to_pydict()])
finish(results)
