"""How long a branch of the forkserver is kept."""

from unittest.mock import Mock

from zmesh._core.effects import Template
from zmesh._runtime.worker import templates


def test_preloading_keeps_the_jobs_existing_forkserver_until_the_job_ends(monkeypatch):
    monkeypatch.setattr(templates, "may_preload", lambda: True)
    branches = templates.Templates(Mock(), Mock(), Mock(), Mock(), [])
    template = Template(b"job", 1, ["heavy"], {})
    branch = branches._branch_for(template)
    branch.prepared = True
    assert branch.idle
    branches.prepare(template)
    assert branches._branch_for(template) is branch
    assert not branch.idle
    branches.job_ended(b"job")
    assert branch.idle
