"""Deleting an actor's checkpoints when it exits."""

from unittest.mock import Mock

import pytest

from zmesh._runtime.worker.checkpoints import Checkpoints


@pytest.mark.expects_warnings("actors.state_not_deleted")
def test_a_failed_deletion_is_reported_instead_of_raised(caplog):
    store = Mock(delete=Mock(side_effect=OSError("storage is down")))
    Checkpoints(object(), store, "counter", 1.0, is_persistent=False, is_sequential=True).finish()
    assert "counter was not deleted: OSError('storage is down')" in caplog.text
