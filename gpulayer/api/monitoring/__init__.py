"""The operations that show how the cluster is doing: status, events, metrics, notifications and audits.

The *overview* is one document with all nodes, GPUs and jobs. A *series* is the last hour of one measurement.

For example, `gpulayer top` and the web UI both subscribe to overview.py, which computes the overview once for all its
readers. Begin with status.py.
"""
