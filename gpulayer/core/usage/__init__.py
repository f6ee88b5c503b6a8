"""Derive GPU-hours from the log. runtime/storage/usage_ledger.py stores them.

For example, one entry places a job on two GPUs at 10:00, and another releases them at 10:30. meter.py turns that *hold*
into a *span* that is worth one GPU-hour. Begin with spans.py.
"""
