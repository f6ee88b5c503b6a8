"""Measure this node's GPU use and request rates, and share them. core/activity has the rules.

For example, monitor.py records each GPU's utilization, and reporting.py sends changes to the leader. When the web UI
plots a job, collector.py fetches the history from the job's nodes. Begin with monitor.py.
"""
