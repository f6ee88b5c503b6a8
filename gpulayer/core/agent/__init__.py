"""Decide what one node does with its assignments and its GPUs.

The *agent* is the part of a daemon that runs replicas. It has nothing to do with the role `agent`, which is for coding
agents (model/access/agents.py).

For example, a new assignment arrives. core.py creates a life cycle for it (core/replica), and passes on the effect that
starts the process. When the attempt ends, core.py repeats its report until the leader has committed it. Begin with
core.py.
"""
