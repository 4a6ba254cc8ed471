"""The stand-in replaces nothing in zmesh's classes."""

import pytest

from tests.as_ray.programs import run_as_ray

pytestmark = pytest.mark.slow


def test_importing_ray_replaces_no_method_and_every_variant_is_reachable(tmp_path):
    program = """
        import importlib, pkgutil
        from zmesh._base.ray_variants import VARIANTS
        from zmesh.as_ray._table import ATTRIBUTES

        classes = [pkgutil.resolve_name(path) for paths in ATTRIBUTES.values() for path in paths]
        before = {(cls, name): value for cls in classes for name, value in vars(cls).items()}
        assert not VARIANTS
        for module in ATTRIBUTES:
            importlib.import_module(module)
        assert "Dataset.filter" in VARIANTS
        for (cls, name), value in before.items():
            key = f"{cls.__qualname__}.{name}"
            assert vars(cls)[name] is value, key
            if key in VARIANTS:
                VARIANTS[key] = lambda self: "variant"
                assert getattr(value, "fget", value)(None) == "variant", key
    """
    run_as_ray(tmp_path, program)
