"""Decide which commands the leader proposes of its own accord. core/cluster applies them.

A *duty* watches the state, the time and the nodes' reports for one purpose. Its memory is not replicated, so a new
leader must be able to begin without it.

For example, during an update, services/rollout.py sees that a new replica is ready, and proposes to replace the next
one. Begin with duties.py, which lists the duties.
"""
