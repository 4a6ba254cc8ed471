"""Ray's legacy checkpoint classes give back the model that they were made from."""

import tempfile

import numpy as np
import pytest

from zmesh.as_ray._checkpoints import LightGBMCheckpoint, TorchCheckpoint, XGBoostCheckpoint

pytestmark = pytest.mark.slow


def test_a_torch_checkpoint_holds_a_model_or_a_state_dict(tmp_path, monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    model = torch.nn.Linear(2, 1)
    assert torch.equal(TorchCheckpoint.from_model(model).get_model().weight, model.weight)
    checkpoint = TorchCheckpoint.from_state_dict(model.state_dict(), preprocessor={"scale": 2})
    assert torch.equal(checkpoint.get_model(torch.nn.Linear(2, 1)).weight, model.weight)
    assert checkpoint.get_preprocessor() == {"scale": 2}
    with pytest.raises(ValueError, match="pass the model"):
        checkpoint.get_model()


def test_booster_checkpoints_predict_the_same(tmp_path):
    lightgbm, xgboost = pytest.importorskip("lightgbm"), pytest.importorskip("xgboost")
    features = np.arange(100.0).reshape(-1, 1)
    booster = lightgbm.train({"verbose": -1, "num_threads": 1}, lightgbm.Dataset(features, features[:, 0]), 2)
    loaded = LightGBMCheckpoint.from_model(booster, path=str(tmp_path)).get_model()
    assert loaded.predict(features).tolist() == booster.predict(features).tolist()
    matrix = xgboost.DMatrix(features, features[:, 0])
    booster = xgboost.train({"nthread": 1}, matrix, 2)
    loaded = XGBoostCheckpoint.from_model(booster, path=str(tmp_path)).get_model()
    assert loaded.predict(matrix).tolist() == booster.predict(matrix).tolist()
