"""The processes that run user code, and the fork server that creates them.

Forking takes milliseconds and shares memory. In CPython, however, every use of an object writes its reference count,
which copies a whole page. The fork server therefore imports the API and constructs the core, session, reactor and store
before it forks. A worker creates only what belongs to one process: its ID, sockets, descriptors and threads.

Heavy packages are imported in a child of the fork server (templates.py), because an import can crash, hang, start
threads, or load another version than the next program needs. zmesh's own libraries are known to be safe.

Signals are left to the task. SIGINT has a handler that does nothing, because subprocesses would inherit SIG_IGN. The
fork server gets SIGTERM instead of SIGKILL when its node dies, so that it can first kill what tasks have started. If it
is suspended, it therefore exits only when it is resumed.

Workers lead process groups, not sessions. Linux divides CPU time between sessions first, so with a session for each
worker, busy processes in the program's session would slow a round trip by more than an order of magnitude. The node
gives up its controlling terminal, because background processes that read from one are stopped.
"""
