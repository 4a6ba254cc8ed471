"""The work that interfaces hold back is reported to pools with the resources that it will request."""

import zmesh
from zmesh._parallel.actors.placement import Placement
from zmesh._parallel.parallel_map import needs_of


def test_held_work_names_its_accelerator_type():
    options = {"num_gpus": 1, "accelerator_type": "A100"}
    needs = {"CPU": 1, "GPU": 1, "accelerator_type:A100": 0.001}
    assert needs_of(zmesh.remote(lambda: None).options(**options)._options) == Placement(options).needs == needs
