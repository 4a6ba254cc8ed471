"""Which nodes `zmesh map` selects, given what a survey has found on them."""

import pytest

from zmesh_cli.map import hosts
from zmesh_cli.map.selection import Selection
from zmesh_cli.map.settings import Settings

HOSTS = {
    "shared": hosts.Host("shared", is_shared=True),
    "forbidden": hosts.Host("forbidden", is_shared=True, problem="the directory cannot be entered"),
    "separate": hosts.Host("separate"),
}


@pytest.fixture
def select(tmp_path, monkeypatch):
    monkeypatch.setattr(hosts, "require_files", lambda *args, **kwargs: HOSTS)

    def selection_of(*names):
        nodes = [{"NodeID": name, "Resources": {"CPU": 1}} for name in names]
        selection = Selection(Settings(), "origin", str(tmp_path), lambda: nodes)
        selection.update()
        return selection

    return selection_of


def test_an_unusable_host_stays_out_when_a_job_needs_the_directory(tmp_path, select):
    (tmp_path / "input").touch()
    selection = select("origin", *HOSTS)
    assert [node["NodeID"] for node in selection.nodes] == ["origin", "shared", "separate"]
    assert selection.narrow_for("cat input")
    assert [node["NodeID"] for node in selection.nodes] == ["origin", "shared"]


def test_only_a_usable_host_provides_the_directory(select):
    assert select("forbidden", "separate").lacks_directory
    assert not select("shared", "separate").lacks_directory
