"""What a running dataset reports to autoscaling pools."""

from unittest import mock

from zmesh.data._engine.execution import pipeline


def test_paused_pipeline_reports_no_backlog(monkeypatch):
    reports = []
    stage = mock.Mock(waiting=["piece"], running=1, slots=2, input_ended=True)
    scheduler = mock.Mock(is_finished=False, stages=[stage], take=lambda: reports.append(run._backlogs()) or "block")
    monkeypatch.setattr(pipeline, "Scheduler", lambda *arguments, **options: scheduler)
    for name in ("Stage", "TaskPool"):
        monkeypatch.setattr(pipeline, name, mock.Mock())
    for name in ("_grow", "_collect_results", "_submit", "_end"):
        monkeypatch.setattr(pipeline.Pipeline, name, mock.Mock())
    chain = mock.Mock(resources=mock.Mock(pool=None, options={}))
    run = pipeline.Pipeline(iter([]), [chain], mock.Mock(pool_cpus=0), None, None)
    blocks = run.blocks()
    for _ in range(2):
        next(blocks)
        assert run._backlogs() == []
    assert [len(report) for report in reports] == [1, 1]
