"""The learning algorithms, one per module, and their NumPy networks. No processes, files or environments.

Users can pickle an `RLModule`, which contains `Policy` and `Filter`. Their class and attribute names must not change.
"""
