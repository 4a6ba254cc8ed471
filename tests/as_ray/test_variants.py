"""The stand-in does not modify zmesh's classes or modules."""

import pytest

from tests.as_ray.programs import run_as_ray

pytestmark = pytest.mark.slow


def test_importing_the_whole_stand_in_changes_no_class_or_module_of_zmesh(tmp_path):
    program = """
        import importlib, pkgutil, sys, types
        from zmesh.as_ray._table import ATTRIBUTES, MODULES, NAMES

        names = {*ATTRIBUTES, *MODULES, *NAMES} - {"ray.air.integrations.keras"}  # that needs Keras
        for name in names:
            for home in MODULES.get(name, ()):
                importlib.import_module(home)
        extended = {pkgutil.resolve_name(path) for paths in ATTRIBUTES.values() for path in paths}
        modules = [module for name, module in sys.modules.items() if name.partition(".")[0] == "zmesh"]
        values = [value for module in modules for value in vars(module).values()]
        classes = {value for value in values if isinstance(value, type) and value.__module__.startswith("zmesh")}
        assert extended <= classes and "ray" not in sys.modules
        before = {owner: dict(vars(owner)) for owner in (*modules, *classes)}

        for name in names:
            module = importlib.import_module(name)
            for attribute in NAMES.get(name, ()):
                getattr(module, attribute)

        def is_imported_lazily(package, name, value):
            if not hasattr(package, "__path__"):
                return False
            if isinstance(value, types.ModuleType):
                return value.__name__ == f"{package.__name__}.{name}"
            return name in package.__all__ and package.__getattr__(name) is value

        for owner, old in before.items():
            new = dict(vars(owner))
            assert not [name for name in old if new.get(name, before) is not old[name]], owner
            added = [name for name in new.keys() - old.keys() if not is_imported_lazily(owner, name, new[name])]
            assert not added, (owner, added)
    """
    run_as_ray(tmp_path, program)


def test_each_variant_is_declared_by_its_class_and_each_declared_attribute_has_one(tmp_path):
    program = """
        import importlib, pkgutil
        from zmesh._base.ray_variants import VARIANTS, _RayAttribute
        from zmesh.as_ray._table import ATTRIBUTES

        classes = {pkgutil.resolve_name(path): names for paths in ATTRIBUTES.values() for path, names in paths.items()}
        declared = {cls: {name for name in vars(cls) if isinstance(vars(cls)[name], _RayAttribute)} for cls in classes}
        assert not VARIANTS
        assert not [name for cls in classes for name in declared[cls] if hasattr(cls, name)]
        for module in ATTRIBUTES:
            importlib.import_module(module)
        for cls, names in classes.items():
            assert all(hasattr(cls, name) for name in declared[cls]), cls
            for name in names.keys() - declared[cls]:
                VARIANTS[f"{cls.__qualname__}.{name}"] = lambda self: ["variant"]
                method = vars(cls)[name]
                assert getattr(method, "fget", method)(None) == ["variant"], (cls, name)
    """
    run_as_ray(tmp_path, program)


def test_an_existing_object_has_rays_attributes_only_after_ray_is_imported(tmp_path):
    program = """
        import pytest, zmesh

        with zmesh.init(local=True) as connection:
            context, function = zmesh.get_runtime_context(), zmesh.remote(abs)
            attributes = (context, "job_id"), (function, "_remote"), (connection, "dashboard_url")
            for owner, name in attributes:
                assert name not in dir(owner)
                with pytest.raises(AttributeError, match=f"'{type(owner).__name__}' object has no attribute '{name}'"):
                    getattr(owner, name)
            import ray

            assert all(name in dir(owner) for owner, name in attributes)
            assert context.job_id.hex() == context.get_job_id()
            assert ray.get(function._remote(args=[-1])) == 1
            assert connection.dashboard_url is None
    """
    run_as_ray(tmp_path, program)
