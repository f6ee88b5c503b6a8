"""Raft, as a pure state machine. It orders the entries of the log, and does not know what they mean.

A *voter* counts towards the quorum, and a *learner* only receives the log. Users know a learner as a standby.

For example, the leader appends a proposal (log.py) and sends it to each follower (progress.py). A follower acknowledges
only after its disk has synced (durable.py), and the entry is committed once a quorum has it (configuration.py). Begin
with messages.py, and then core.py.
"""
