import pickle
import sys

import pytest

from zmesh import stored
from zmesh._api import internal
from zmesh._runtime.values import sentinels, serialization


def round_trip(value):
    return pickle.loads(serialization.pack(value).data)


def test_only_unused_sentinels_are_forgotten():
    kept = [object() for _ in range(10)]
    data = serialization.pack(kept).data
    for _ in range(100):
        temporary = [object() for _ in range(100)]
        assert round_trip(temporary) == temporary
    assert pickle.loads(data) == kept
    assert len(sentinels._known.keys) == len(sentinels._known.by_key) < 2 * sentinels.PRUNE_MIN


@pytest.mark.expects_warnings("program.unnamed_sentinel")
def test_files_do_not_depend_on_the_keys_of_a_process():
    assert stored.pack(object(), "value").data == stored.pack(object(), "value").data


@pytest.mark.expects_warnings("program.unnamed_sentinel")
def test_saving_an_unnamed_sentinel_warns_once(monkeypatch, caplog):
    stored.pack([object(), object()], "value")
    assert caplog.text.count("without a name") == 1


def test_a_sentinel_of_a_module_that_fails_to_import_still_has_one_identity(tmp_path, monkeypatch):
    (tmp_path / "broken_modes.py").write_text("raise RuntimeError")
    monkeypatch.syspath_prepend(tmp_path)
    first, again, other = (sentinels.load((b"", "broken_modes", name)) for name in "AAB")
    assert first is again is not other


def test_deployments_with_new_sentinels_compare_equal():
    assert len({internal.comparable(internal.serialize([object()], "value")[0]) for _ in range(100)}) == 1


def test_assigning_to_a_modules_variable_does_not_change_an_earlier_pickle(tmp_path, monkeypatch):
    (tmp_path / "modes.py").write_text("mode = object()")
    monkeypatch.syspath_prepend(tmp_path)
    modes = __import__("modes")
    first, data = modes.mode, serialization.pack(modes.mode).data
    modes.mode = object()
    assert pickle.loads(data) is first
    del sys.modules["modes"]


def test_a_loop_variable_does_not_name_a_sentinel(monkeypatch):
    named, unnamed = object(), object()
    for name, value in {"item": unnamed, "_": unnamed, "mode": named, "FAST": named}.items():
        monkeypatch.setitem(vars(sys.modules["__main__"]), name, value)
    assert [sentinels.key_of(one)[2] for one in (named, unnamed)] == ["FAST", ""]
