"""Assembles the state machine (core) of a driver, a worker or a node from the other packages' components.

Inputs are method calls that include the current time, and outputs are effects (_core/effects.py). All deadlines are in
one heap, and random numbers come from an injected generator. The simulator in tests/sim therefore runs the same code as
a real process does.

Each component has a table of the messages that it handles, and the role merges these tables. A client's tables belong
to its classes, because bound methods would take private memory in every worker. A component refers directly to those of
lower packages. If it needs several things from higher ones, it declares a Protocol that the role implements.

States are enums. Tasks, results, locations and system errors stay the tuples that msgpack decodes, because building an
object for each would slow down every task.

A remote client has an ordinary node without resources, a *guest*, which costs one process on its machine. As a client
of a remote node, it would instead lose its ID, actors and reference counts with that node.
"""
