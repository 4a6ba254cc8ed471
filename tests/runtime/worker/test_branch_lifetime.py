"""How long a branch of the forkserver is kept."""

from unittest.mock import Mock

import pytest

from zmesh._core.effects import Template
from zmesh._runtime.worker import templates


def test_preloading_keeps_the_jobs_existing_forkserver_until_the_job_ends(monkeypatch):
    monkeypatch.setattr(templates, "may_preload", lambda: True)
    branches = templates.Templates(Mock(), Mock(), Mock(), Mock(), [], bool)
    template = Template(b"job", 1, ["heavy"], {})
    branch = branches._branch_for(template)
    branch.prepared = True
    assert branch.idle
    branches.prepare(template)
    assert branches._branch_for(template) is branch
    assert not branch.idle
    branches.job_ended(b"job")
    assert branch.idle


@pytest.mark.parametrize(("is_running", "idle_s", "kept"), [(True, 60, ["b"]), (False, 60, []), (True, 601, [])])
def test_the_slowest_forkserver_of_a_running_job_outlasts_a_pause(monkeypatch, is_running, idle_s, kept):
    monkeypatch.setattr(templates, "may_preload", lambda: True)
    root = Mock(branch=lambda settings: Mock())
    branches = templates.Templates(root, Mock(), Mock(), Mock(), [], lambda job: is_running)
    for environment, import_s in ("a", 5), ("b", 9):
        branch = branches._branch_for(Template(b"job", 1, ["heavy"], {}, environment))
        branch.prepared, branch.import_s = True, import_s
    for branch in list(branches._branches.values()):
        branches._on_timeout(branch, branch.since_s + idle_s)
    assert [branch.environment for branch in branches._branches.values()] == kept
