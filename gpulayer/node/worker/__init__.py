"""The part of every daemon that runs replicas. It is unrelated to the gateway's worker processes.

For example, leader_session.py receives an assignment, and agent_loop.py feeds it to core/agent. The supervisor
(runtime/process) starts the command, and node_record.py publishes the replica's state by gossip. Begin with
replica_host.py, which connects these parts.
"""
