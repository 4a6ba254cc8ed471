"""Autoscaling of pools of hosts. See docs/internals/autoscaling.md."""
