"""Who writes a Zarr array."""

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("protocol", ["bucket", "memory"])
def test_workers_write_a_zarr_array_only_if_it_is_remote(protocol):
    import dask.array
    from fsspec.implementations.memory import MemoryFileSystem

    from zmesh.util.dask import _graphs_of

    zarr = pytest.importorskip("zarr", reason="`.ci/run --all` installs it")
    files = type("Files", (MemoryFileSystem,), {"protocol": protocol})()
    target = zarr.create_array(files.get_mapper(f"/{protocol}"), shape=4, chunks=2, dtype=float, overwrite=True)
    stored = (dask.array.ones(4, chunks=2) + 1).store(target, lock=False, compute=False)
    _, in_program = _graphs_of(stored, stored.__dask_keys__())
    assert bool(in_program) == (protocol == "memory")
