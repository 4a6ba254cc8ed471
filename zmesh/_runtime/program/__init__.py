"""What workers take over from their program: directory, variables, modules. See docs/internals/host.md."""
