import pickle

from zmesh import stored
from zmesh._runtime.values import sentinels, serialization
from zmesh._runtime.values.state import PROCESS


def round_trip(value):
    return pickle.loads(serialization.pack(value).data)


def test_only_unused_sentinels_are_forgotten():
    kept = [object() for _ in range(10)]
    data = serialization.pack(kept).data
    for _ in range(100):
        temporary = [object() for _ in range(100)]
        assert round_trip(temporary) == temporary
    assert pickle.loads(data) == kept
    assert len(PROCESS.sentinel_keys) == len(PROCESS.sentinels) < 2 * sentinels.PRUNE_MIN


def test_files_do_not_depend_on_the_keys_of_a_process():
    assert stored.pack(object(), "value").data == stored.pack(object(), "value").data
