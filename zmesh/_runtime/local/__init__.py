"""Local mode, `init(local=True)`: runs tasks and actors in the driver's process.

It uses the real state machines and the real worker, so that pending refs, actors and generators behave as in a mesh. A
separate implementation would be faster, but would have to mirror all their semantics. Workers are not threads, because
a debugger would then stop outside the test's thread, and the order of execution would vary.

Steps nest on the stack: when a task calls `get`, other tasks run above it. A task runs before `.remote()` returns if it
can, so that it does not wait for one below it, which could never resume. Tasks that had to wait can still deadlock in
this way.

Tasks use the program's session, because its modules and handles exist only once. Functions are not pickled, so a test's
patches apply in tasks. The node's resources grow on demand, so that a task with 8 GPUs runs on a laptop.
"""
