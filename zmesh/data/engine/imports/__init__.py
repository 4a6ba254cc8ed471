"""What heavy packages cost a process: which it imports, and when, and what their allocators keep."""
