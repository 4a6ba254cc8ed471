"""Which observation features are standardized, and how checkpoints preserve that."""

import os
import pickle
import subprocess
import sys

import gymnasium
import numpy as np
import pytest
from gymnasium import spaces

from tests.releases.history import ROOT, extract_release
from zmesh import rl

torch = pytest.importorskip("torch", reason=".ci/run installs it")

SENSORS = spaces.Box(900, 1100, (6,), np.float32)
COUNTS = spaces.Box(900, 1100, (6,), np.int64)
BYTES = spaces.Box(0, 255, (6,), np.uint8)
LEAVES = {  # {key: (space, what a default model gets, what a custom one gets)}
    "sensors": (SENSORS, "standard", "standard"),
    "counts": (COUNTS, "standard", "raw"),
    "fractions": (spaces.Box(0, 1, (5,), np.float32), "standard", "raw"),
    "action_mask": (spaces.Box(0, 9, (2,), np.float32), "raw", "raw"),
    "padding_mask": (spaces.Box(0, 1, (5,), np.float32), "raw", "raw"),
    "board": (spaces.Box(0, 2, (3, 3), np.int8), "raw", "raw"),
    "flags": (spaces.MultiBinary(3), "raw", "raw"),
    "room": (spaces.Discrete(20), "raw", "raw"),
    "camera": (spaces.Box(0, 255, (32, 32, 1), np.uint8), "pixels", "raw"),
}


class Samples(gymnasium.Env):
    action_space = spaces.Discrete(2)

    def __init__(self, space=SENSORS):
        self.observation_space = space

    def reset(self, *, seed=None, options=None):
        self.observation_space.seed(seed) if seed is not None else None
        return self.observation_space.sample(), {}

    def step(self, action):
        return self.reset()[0], float(action), False, False, {}


def model(prepare=lambda self, x: x):
    class Net(torch.nn.Module):
        def __init__(self, observation_space, action_space):
            super().__init__()
            size = spaces.flatdim(observation_space)
            self.head, self.inner = torch.nn.Linear(size, 3), torch.nn.Linear(size, size)
            self.table, self.norm = torch.nn.Embedding(2000, 1), torch.nn.BatchNorm1d(size)
            self.loaded, self.frozen = torch.nn.BatchNorm1d(size), torch.nn.Linear(size, size).requires_grad_(False)
            self.loaded.running_mean += 1000
            self.gain = torch.nn.Parameter(torch.ones(size))

        def forward(self, observations):
            outputs = self.head(prepare(self, observations))
            return outputs[:, :2], outputs[:, 2]

    return Net


def build(space, module=None, **options):
    sizes = {"train_batch_size": 200, "num_epochs": 1, "num_envs_per_env_runner": 2, "seed": 0}
    return (
        rl.PPOConfig().environment(lambda: Samples(space)).set(rl_module_spec=module, **sizes, **options).build_algo()
    )


def feature_scaling(algo, space):
    """Train once, and return how each feature then reaches the model."""
    algo.train()
    space.seed(1)
    raw = np.array([spaces.flatten(space, space.sample()) for _ in range(100)], np.float32)
    filtered = algo._learner._filter(raw)
    is_standard = (abs(filtered.mean(0)) < 0.6) & (abs(filtered.std(0) - 1) < 0.4)
    kinds = [(filtered == raw).all(0), np.isclose(filtered, raw / 255).all(0), is_standard]
    return np.select(kinds, ["raw", "pixels", "standard"], "other").tolist()


@pytest.mark.parametrize("is_custom", [False, True])
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.expects_warnings("rl.eval_mode")
def test_each_leaf_is_scaled_by_its_own_space(seed, is_custom):
    keys = np.random.default_rng(seed).permutation(list(LEAVES)).tolist()
    inner = spaces.Dict([(key, LEAVES[key][0]) for key in keys[seed:]])
    space = spaces.Tuple([*(spaces.Dict({key: LEAVES[key][0]}) for key in keys[:seed]), inner])
    expected = [LEAVES[key][1 + is_custom] for key in keys for _ in range(spaces.flatdim(LEAVES[key][0]))]
    assert feature_scaling(build(space, model() if is_custom else None), space) == expected


def test_a_mask_does_not_count_as_a_feature_and_is_never_standardized():
    space = spaces.Dict(action_mask=spaces.Box(1, 1, (2,), np.int8), x=spaces.Box(900, 1100, (4,), np.float32))
    assert feature_scaling(build(space), space) == ["raw"] * 6
    assert feature_scaling(build(space, observation_filter="MeanStdFilter"), space) == ["raw"] * 2 + ["standard"] * 4


def first_is_index(self, x):
    return torch.cat([self.table(x[:, 0].long()), x[:, 1:]], 1)


def rejects_fractions(self, x):
    assert all(value.is_integer() for value in x.flatten().tolist())
    return x


@pytest.mark.parametrize(
    ("space", "prepare", "raw"),
    [
        (SENSORS, lambda self, x: x, 0),
        (COUNTS, lambda self, x: x.float().reshape(len(x), -1), 0),
        (SENSORS, lambda self, x: self.norm(x).clamp(-5, 5).tanh(), 0),
        (SENSORS, lambda self, x: x * self.gain + self.inner(x) + x, 0),
        (SENSORS, lambda self, x: x if x.isfinite().all() else None, 0),
        (SENSORS, first_is_index, 1),
        (COUNTS, first_is_index, 1),
        (SENSORS, lambda self, x: self.inner(x).masked_fill(x[:, :2].repeat(1, 3) == 0, 0), 2),
        (SENSORS, lambda self, x: self.inner(x) * x[:, :1], 1),
        (SENSORS, lambda self, x: (x - 1000) / 50, 6),
        (SENSORS, lambda self, x: x.clone().div_(1000), 6),
        (SENSORS, lambda self, x: x.clamp(950, 1050) / 1000, 6),
        (SENSORS, lambda self, x: torch.log1p(x), 6),
        (SENSORS, lambda self, x: self.loaded(x), 6),
        (SENSORS, lambda self, x: self.frozen(x), 6),
        (COUNTS, rejects_fractions, 6),
        (COUNTS, lambda self, x: x if (x[:, :2] % 1 == 0).all() else None, 2),
    ],
)
@pytest.mark.expects_warnings("rl.eval_mode")
def test_a_custom_model_gets_the_original_values_that_it_interprets(space, prepare, raw):
    assert feature_scaling(build(space, model(prepare)), space) == ["raw"] * raw + ["standard"] * (6 - raw)


@pytest.mark.expects_warnings("rl.eval_mode")
def test_bytes_that_are_not_standardized_stay_between_0_and_1():
    assert feature_scaling(build(BYTES, model(first_is_index)), BYTES) == ["pixels"] + ["standard"] * 5


@pytest.mark.expects_warnings("rl.eval_mode")
def test_a_custom_model_gets_an_image_within_a_dict_unchanged():
    space = spaces.Dict(camera=LEAVES["camera"][0])
    assert set(feature_scaling(build(space, model(lambda self, x: x.flip(1).cumsum(1) / 255)), space)) == {"raw"}


@pytest.mark.expects_warnings("rl.eval_mode")
def test_an_explicit_filter_standardizes_all_but_index_features():
    module = model(lambda self, x: first_is_index(self, x) / 2)
    algo = build(SENSORS, module, observation_filter="MeanStdFilter")
    assert feature_scaling(algo, SENSORS) == ["raw"] + ["standard"] * 5


CASES = {
    "custom": (SENSORS, model()),
    "custom_bytes": (BYTES, model()),
    "index": (SENSORS, model(lambda self, x: first_is_index(self, x.abs()))),
    "structured": (spaces.Dict(x=SENSORS, y=spaces.Discrete(3)), None),
    "plain": (SENSORS, None),
}


def outputs(algo, space):
    space.seed(2)
    return algo.get_module().forward_inference({"obs": [space.sample() for _ in range(5)]})["action_dist_inputs"]


def save_all(folder):
    results = {}
    for name, (space, module) in CASES.items():
        options = {"rl_module_spec": module} if module else {}
        algo = rl.PPOConfig().environment(lambda space=space: Samples(space)).set(num_epochs=1, **options).build_algo()
        for iterations in (0, 1):
            path = algo.save_to_path(f"{folder}/{name}{iterations}")
            expected = outputs(algo, space)
            algo.train()
            results[path] = name, expected, algo._learner._filter._is_on
    with open(f"{folder}/results", "wb") as file:
        pickle.dump(results, file)


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["7d573ba2", "c5f72b68", None])
@pytest.mark.expects_warnings("rl.eval_mode")
def test_a_checkpoint_of_any_release_keeps_its_outputs_and_its_filter(commit, tmp_path):
    if commit is None:
        save_all(tmp_path)
    else:
        path = os.pathsep.join(map(str, [extract_release(commit, tmp_path / "release"), ROOT]))
        program = f"from {__name__} import save_all; save_all('{tmp_path}')"
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=os.environ | {"PYTHONPATH": path}, check=True)
    results = pickle.loads((tmp_path / "results").read_bytes())
    for path, (name, expected, is_on) in results.items():
        space, module = CASES[name]
        algo = build(space, module)
        algo.restore_from_path(path)
        np.testing.assert_allclose(outputs(algo, space), expected, rtol=1e-5, err_msg=path)
        algo.train()
        restored = build(space, module)
        restored.restore_from_path(algo.save_to_path(tmp_path / "again"))
        assert restored._learner._filter._is_on == is_on, path
        np.testing.assert_array_equal(outputs(restored, space), outputs(algo, space))
