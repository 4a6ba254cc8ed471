"""Torch networks, used for images, recurrent policies, GPUs and user-defined modules.

Users can pickle an `RLModule`, which contains `TorchNet` and the classes in `modules.py`. Their class and attribute
names must not change.
"""
