"""The I/O around the state machines of `zmesh._core`: sockets, memory, processes and clocks."""
