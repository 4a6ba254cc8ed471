"""A remote client lists the nodes although the member that it asks has just been lost."""

from types import SimpleNamespace

from zmesh._api import cluster
from zmesh.exceptions import GetTimeoutError


def test_a_remote_client_falls_back_on_its_own_list(monkeypatch):
    members = [{"node": "lost", "total": {"CPU": 1}, "state": "alive"}]

    def status(node="", brief=False):
        if node:
            raise GetTimeoutError
        return {"members": members, "resources": {"total": {}}}

    monkeypatch.setattr(cluster, "auto_init", lambda: SimpleNamespace(status=status, core=SimpleNamespace(online_s=0)))
    monkeypatch.setattr(cluster, "members_of", lambda report: report["members"])
    assert cluster._members() == members
