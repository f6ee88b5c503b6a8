"""Deliver each node's assignments from the leader.

An *order* is an assignment with everything that the node needs to run it, such as the job's specification. Orders are
*current* while the leader keeps confirming them.

For example, a plan places a replica on gpu2. changes.py finds the new order, publisher.py sends it, and subscriber.py
on gpu2 applies it. reports.py turns the replica's end into a command for the log. Begin with messages.py.
"""
