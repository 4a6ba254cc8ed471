"""Pools of hosts that come and go with the work. See docs/internals/autoscaling.md."""
