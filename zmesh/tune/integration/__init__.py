"""Callbacks that report metrics from training libraries. Import the submodule for the library that you use.

The submodules have Ray Tune's names: pytorch_lightning, xgboost, lightgbm, keras and ray_train.
"""
