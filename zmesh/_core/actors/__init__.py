"""Creating, finding, calling and restarting actors: the logic of owners, callers and the actor itself.

An actor is a streaming task whose one item reports that it is ready; see docs/internals/scheduling.md. The node counts
its worker under no demand, and never detaches it. The owner sends calls over the connection that the worker has opened,
because two connections between the same processes would not preserve their order.

An ActorID is an ObjectID, so handles are counted like references. Pending calls hold a handle. The handles in an actor
that has exited do not count, so the actors that it created exit too.

A restartable actor whose host is leaving gives back the calls that have not started. The actors of zmesh's libraries
are exempt, because they have calls that never return, and move their own work.
"""
