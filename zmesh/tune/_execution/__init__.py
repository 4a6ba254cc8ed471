"""The control loop of an experiment, and the actors that run its trials.

Each trial is told the iteration of its next scheduling decision, and until then `report` only appends to a queue. It
also waits until the controller has received a checkpoint, so that the checkpoint survives the process.

Short trials are sent in batches if slots are reused and no result can affect which trial runs next. If the slot dies, a
marker file on its host names the running trial, which is charged with the crash. If that file cannot be read, batching
stops, and each trial is retried alone.
"""
