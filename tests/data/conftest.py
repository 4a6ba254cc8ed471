"""Fixtures for datasets: an in-process mesh, and input files."""

from collections.abc import Iterator

import pytest

import zmesh


@pytest.fixture(scope="module")
def two_cpus() -> Iterator[None]:
    """Start an in-process mesh. It adds CPUs on demand, so a resource limit keeps the number of blocks constant."""
    options = zmesh.data.DataContext.get_current().execution_options
    with zmesh.testing.mesh(num_cpus=2), pytest.MonkeyPatch.context() as patch:
        patch.setattr(options, "resource_limits", options.resource_limits.copy(cpu=2))
        # The actor of `streaming_split` installs a copy, which here would keep the limit for later tests.
        patch.setattr(zmesh.data.DataContext, "_current", zmesh.data.DataContext.get_current())
        yield


@pytest.fixture(autouse=True)
def small_plans_on_the_mesh(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let small inputs stand for large ones, whose plans run in tasks."""
    monkeypatch.setenv("ZMESH_DATA_ON_MESH", "1")


@pytest.fixture
def small_plans_in_process(small_plans_on_the_mesh: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Restore the default."""
    monkeypatch.delenv("ZMESH_DATA_ON_MESH")


@pytest.fixture
def save(tmp_path):
    def save(content, name="a.csv"):
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return tmp_path / name

    return save


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make sorts, groupings and joins of a few hundred rows partition their input."""
    options = zmesh.data.DataContext.get_current().execution_options
    monkeypatch.setattr(options, "resource_limits", options.resource_limits.copy(object_store_memory=2000))
