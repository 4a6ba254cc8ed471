import pytest

import zmesh


@pytest.fixture
def root(tmp_path, monkeypatch):
    """An empty disk and an empty object store, with an in-process mesh."""
    from tests.storage import faults
    from zmesh.tune._storage import uploads

    monkeypatch.setattr(uploads, "RETRY_DELAYS_S", (0.0, 0.0))
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path / "local-copies"))
    faults.objects.clear()
    with zmesh.testing.mesh(num_cpus=2):
        yield tmp_path
