"""Fetches what tasks have written, and merges it into the program's directory."""
