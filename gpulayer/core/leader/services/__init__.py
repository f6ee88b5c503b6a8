"""The leader's duties for services: rolling updates, autoscaling and failing replicas.

For example, a service's load doubles. load_estimate.py computes how many replicas that load needs, and autoscaler.py
proposes the new count. A *rollout* is the replacement of a service's replicas during an update. Begin with rollout.py.
"""
