"""Notices what a program and its tasks read, write and miss while hosts have copies of its directory."""
