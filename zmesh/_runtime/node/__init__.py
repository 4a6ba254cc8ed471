"""The node process: one thread that carries out what the core of a node decides. See docs/internals/node.md."""
