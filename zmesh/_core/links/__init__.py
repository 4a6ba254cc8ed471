"""Reliable links between hosts: messages arrive once and in order, until one side is dead.

docs/internals/membership.md lists the routes. A relay forwards a guest's frames below this layer and keeps no state
about them, so its death loses nothing. A TCP tunnel would need an open port for each guest.
"""
