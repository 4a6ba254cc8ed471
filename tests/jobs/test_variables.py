"""Which environment variables a job gets, and how long its hosts keep them."""

from zmesh._jobs import environment, record_files, runner
from zmesh._jobs.record import Order, Record
from zmesh._replication.record import EXITED


def test_a_job_gets_credentials_only_if_they_are_named(monkeypatch):
    shell = {"SCALE": "10", "HF_TOKEN": "shell", "NAMED_KEY": "a", "ZMESH_SEND_ENV": "NAMED_KEY", "SSH_TTY": "b"}
    for name, value in shell.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(runner, "node_variables", lambda: {"SCALE": "1", "HF_TOKEN": "node"})
    order = Order("id", "", "true", home="here", environment=environment.submitted_variables({"GIVEN_KEY": "c"}))
    assert "HF_TOKEN" not in order.environment
    for node, terminal in ("here", "b"), ("there", None):
        variables = runner._variables(order, node, "default")
        assert [variables.get(name) for name in (*shell, "GIVEN_KEY")] == [
            *("10", "node", "a", "NAMED_KEY,GIVEN_KEY", terminal, "c")
        ]


def test_no_value_stays_on_the_disk_after_a_job(tmp_path, monkeypatch):
    def has_value():
        return any(b"hunter2" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())

    monkeypatch.setattr(record_files, "_job_folders", lambda run_dir: [str(tmp_path)])
    variables = {"PASSWORD": "hunter2"}
    record = Record(Order("id", "", "true", environment=variables, runtime_env={"env_vars": variables}))
    files = record_files.RecordFiles("")
    files.save({"id": record})
    assert has_value()
    files.save({"id": record.changed(over=EXITED, exit_code=0)})
    assert not has_value()
    assert [(one.exit_code, one.order.command) for one in record_files.RecordFiles("").load()] == [(0, "true")]
