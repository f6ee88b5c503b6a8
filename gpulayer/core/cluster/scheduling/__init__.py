"""Apply what core/placement has planned, and keep the owners' limits and totals.

A *plan* is computed from a state that may be outdated when the plan is committed. For example, a plan puts a job on
gpu1, but gpu1 was cordoned meanwhile. plans.py drops that placement and keeps the others. core/placement/__init__.py
explains *claim* and *reservation*. Begin with plans.py.
"""
