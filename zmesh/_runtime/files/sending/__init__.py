"""Selects the files of a program's directory, and sends them in revisions."""
