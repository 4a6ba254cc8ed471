"""Reliable links between hosts: messages arrive once and in order, until one side is dead.

See docs/internals/links.md.
"""
