"""JobSubmissionClient accepts Ray's addresses and arguments, also outside `zmesh as-ray`."""

from unittest.mock import Mock

import pytest

import zmesh
from tests.ports import free_ports
from zmesh import lifecycle
from zmesh._api import internal
from zmesh._base.log import forget_warnings
from zmesh.exceptions import ConfigError, NotRunningError
from zmesh.job_submission import JobSubmissionClient


@pytest.mark.slow
@pytest.mark.expects_warnings("jobs.ignored_option")
def test_an_http_address_connects_to_the_node_on_that_host(caplog):
    node = lifecycle.start("submission", {"num_cpus": 1, "port": free_ports()})
    url = f"http://{node.address}"
    try:
        with zmesh.init("local", num_cpus=1), pytest.raises(ConfigError, match="another mesh"):
            JobSubmissionClient(url)
        for ignored in ({"cookies": {"a": "b"}}, {"headers": {"a": "b"}}, {"verify": False}):
            caplog.clear()
            forget_warnings()
            client = JobSubmissionClient(url, metadata={"team": "a"}, **ignored)
            assert "have no effect" in caplog.text
        client.submit_job(entrypoint="true", job_id="named", metadata={"run": "1"})
        assert zmesh.init(namespace="later")["node"] == node.id
        assert client.get_job_info("named").metadata == {"team": "a", "run": "1"}
    finally:
        zmesh.shutdown()
        lifecycle.stop("submission", now=True)


def test_a_connected_program_gets_an_error_for_an_unresponsive_address(monkeypatch):
    monkeypatch.setattr(internal, "find_ray_node", lambda address: "other")
    monkeypatch.setattr(lifecycle, "status", Mock(side_effect=NotRunningError("it does not respond")))
    with zmesh.init(local=True):
        for address in ("http://127.0.0.1:8265", "other"):
            with pytest.raises(NotRunningError, match="does not respond"):
                JobSubmissionClient(address)
