import sys

import pytest

import zmesh


@pytest.fixture
def root(tmp_path, monkeypatch):
    """An empty disk and an empty object store, with an in-process mesh."""
    from tests.storage import faults
    from zmesh.tune import Tuner  # noqa: F401 - imports the uploader

    if uploads := sys.modules.get("zmesh.tune._storage.uploads"):  # the sweep also runs against earlier releases
        monkeypatch.setattr(uploads, "RETRY_DELAYS_S", (0.0, 0.0))
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path / "local-copies"))
    faults.objects.clear()
    with zmesh.testing.mesh(num_cpus=2):
        yield tmp_path
