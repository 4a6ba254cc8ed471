"""The I/O around the core: sockets, memory, processes and clocks."""
