"""This machine: its resources, the directory of a node, processes, descriptors, stacks. See docs/internals/host.md."""
