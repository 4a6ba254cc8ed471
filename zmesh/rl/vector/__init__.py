"""Distributed environments behind the vector interfaces of Gymnasium and Stable-Baselines3."""
