"""pyDVL: map-reduce and an executor on its Ray backend. The serial path is its joblib backend with one job."""

from job import PARALLEL, finish, size, start_ray
from pydvl.parallel import JoblibParallelBackend, MapReduceJob, RayParallelBackend

start_ray()
backend, jobs = (RayParallelBackend(), 2) if PARALLEL else (JoblibParallelBackend(), 1)
numbers = list(range(size(6, 30_000)))
job = MapReduceJob(numbers, lambda part: sum(n * n for n in part), lambda sums: sum(sums), backend, n_jobs=jobs)
with backend.executor(max_workers=jobs) as executor:
    cubes = list(executor.map(lambda n: n**3, numbers))
finish([job(), cubes])
