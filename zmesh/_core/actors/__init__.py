"""Creating, finding, calling and restarting actors: the logic of owners, callers and the actor itself.

An actor is a streaming task whose one item reports that it is ready; see docs/internals/scheduling.md. The node counts
its worker under no demand, and never detaches it. The owner sends calls over the connection that the worker has opened,
because two connections between the same processes would not preserve their order.

An ActorID is an ObjectID, so handles are counted like references. Pending calls hold a handle. The handles in an actor
that has exited do not count, so the actors that it created exit too.

A restartable actor whose host is leaving gives back the calls that have not started. The actors of zmesh's libraries
are exempt, because they have calls that never return, and move their own work.

Here a driver D with the node N creates an actor, which the worker W2 also calls. The actor then dies and restarts:

    D > W1  Work([creation task])
    W1 > N  BecomeActor                        W1 takes no further tasks
    W1 > D  Done([ITEM 0])                     the actor is ready
    D > N   ActorState(actor, 1, W1)
    W2 > N  ActorQuery(actor, -1)              N > W2  ActorState(actor, 1, W1)
    W2 > N  Follow(W1)                         N > W2  Followed(W1)
    W2 > W1 Call([call])                       W1 > W2 Done([result])

    N > D, W2  WorkerDied(W1)                  calls sent to W1 fail, or wait for a retry
    D > N   ActorState(actor, 2, "")
    D > W3  Work([creation task, attempt 1])   W3 > D  Done([ITEM 0])
    D > N   ActorState(actor, 3, W3)           W2's pending query gets this state

    N > D   NoHandles(actor)                   the last handle was released
    D > W3  Retire                             W3 exits
"""
