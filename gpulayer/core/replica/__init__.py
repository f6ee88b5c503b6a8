"""Decide what happens to one attempt on its node, and explain its failures.

An *attempt* is one placement of a replica on a node. A *run* is one execution of its command, so a service that
restarts has several runs in one attempt. A run is *listed* while it gets requests.

For example, a server exits with a CUDA error. lifecycle.py schedules a restart, streaks.py counts the failure, and
start_errors.py finds the cause in the output. Begin with life_state.py, and then lifecycle.py.
"""
