"""Keep the counters that api/metrics exports, and bound the number of their series.

For example, a Prometheus counter must never fall, so restart_total.py keeps the restarts of a job that has been pruned.
Begin with service_counts.py.
"""
