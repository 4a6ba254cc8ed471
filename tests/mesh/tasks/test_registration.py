"""What it costs to register functions and actor classes."""

import zmesh
from zmesh._runtime.session.environments import Environments


def test_repeated_calls_with_equal_options_scan_the_drivers_files_only_once(monkeypatch):
    listings = []
    monkeypatch.setattr(Environments, "program_package", lambda self: listings.append(self) or {})

    @zmesh.remote
    class Actor:
        pass

    function = zmesh.remote(lambda: 1)
    with zmesh.init("local", num_cpus=1):
        for _ in range(10):
            Actor.options(num_cpus=0).remote()
            zmesh.get(function.options(num_cpus=0).remote())
    assert len(listings) == 2
