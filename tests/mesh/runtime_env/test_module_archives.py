"""`py_modules` accepts wheels and zip archives."""

import zipfile

import zmesh


def test_the_contents_of_archives_are_importable(tmp_path):
    with zipfile.ZipFile(tmp_path / "tiny-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("from_wheel.py", "VALUE = 1")
        wheel.writestr("tiny-1.dist-info/METADATA", "Name: tiny")
    with zipfile.ZipFile(tmp_path / "sources.zip", "w") as archive:
        archive.writestr("from_zip/__init__.py", "VALUE = 2")
    task = zmesh.remote(runtime_env={"py_modules": list(tmp_path.iterdir())})(lambda name: __import__(name).VALUE)
    with zmesh.init("local", num_cpus=1):
        assert zmesh.get([task.remote("from_wheel"), task.remote("from_zip")]) == [1, 2]
