"""Workers that replaced blocked tasks do not raise the concurrency of later tasks."""

import time

import zmesh
from zmesh._core.tasks import victim


def test_new_tasks_do_not_oversubscribe_the_cpus_after_blocked_tasks_finish(tmp_path, monkeypatch):
    monkeypatch.setattr(victim, "CROWDED_S", 60.0)  # on a loaded machine, the node detaches workers late

    @zmesh.remote(num_cpus=0)
    def barrier(number):
        (tmp_path / str(number)).touch()
        while len(list(tmp_path.iterdir())) < 5:
            time.sleep(0.01)

    @zmesh.remote
    def span():
        started = time.monotonic()
        time.sleep(0.2)
        return started, time.monotonic()

    blocked = zmesh.remote(lambda number: zmesh.get(barrier.remote(number)))
    with zmesh.init("local", num_cpus=2):
        zmesh.get([blocked.remote(number) for number in range(5)])
        spans = zmesh.get([span.remote() for _ in range(6)])
    assert max(sum(start <= moment < end for start, end in spans) for moment, _ in spans) <= 2
