"""Implements `zmesh.init()`: finds or starts a node, and connects to it."""
