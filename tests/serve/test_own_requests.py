"""The files in which paused replicas publish the client ports of their own requests."""

from zmesh.serve._server import own_requests


def test_publishing_replaces_outdated_ports(tmp_path):
    for ports in ([40000, 40001], [40002], []):
        own_requests.publish(str(tmp_path / "replica"), ports)
        assert own_requests.published(str(tmp_path / "replica")) == ports


def test_a_file_that_cannot_be_written_does_not_fail_the_request(tmp_path):
    path = str(tmp_path / "deleted" / "replica")
    own_requests.publish(path, [40000])
    assert own_requests.published(path) == []
