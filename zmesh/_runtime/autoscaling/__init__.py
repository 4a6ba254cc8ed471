"""Hosts that come and go: commands that tell of it, or cause it. See docs/internals/autoscaling.md."""
