"""Compute the Prometheus metrics of one node, with one module for each subject.

For example, at a scrape of /metrics, host.py reads the current state of each GPU, and exposition.py writes the samples
as text. Counters that must last between scrapes are in core/metrics. Begin with host.py.
"""
