"""Turns input into commands: reads and groups arguments, fills in templates, and splits streams into blocks."""
