"""The operations that only services have: updates, endpoints, working directories and notebooks.

A *revision* is one version of a service's specification. An *endpoint* is the address of a ready replica.

For example, `gpulayer job update web` reaches updates.py, which commits a new revision. The leader then replaces the
replicas (core/leader/services/rollout.py). Begin with updates.py.
"""
