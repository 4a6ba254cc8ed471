"""The node process: one thread that executes the decisions of the node's state machine. See docs/internals/node.md."""
