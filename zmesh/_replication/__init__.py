"""Replicated records of work that outlives any one host: jobs, detached actors and detached placement groups.

There is no consensus protocol, because a quorum would stop all work in a mesh of two hosts that loses one. Records have
a total order instead, and a merge keeps the higher one. While hosts can reach each other, no attempt runs twice. During
a partition, each side may run one. Reads are eventually consistent: a client gets the record of the first holder that
responds.
"""
