"""Access to the local machine: resources, run directories, processes and file descriptors."""
