"""Forwards task output from a worker's pipes to the terminal.

Log records travel in the stderr pipe, so they have the order and back-pressure of output. The node does not keep them,
because they have not passed the program's filters.
"""
