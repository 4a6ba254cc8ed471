"""What workers inherit from their driver: directory, variables, modules. See docs/internals/host.md."""
