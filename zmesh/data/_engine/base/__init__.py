"""What all parts of the engine use: type names, lazy imports, allocators, and the context of the running task."""
