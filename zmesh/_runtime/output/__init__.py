"""What tasks print, from the pipe of a worker to the terminal. See docs/internals/output.md."""
