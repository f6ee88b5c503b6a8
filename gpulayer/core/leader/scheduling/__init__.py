"""Decide when the leader plans, and watch idle GPUs and budgets. core/placement computes each plan.

For example, a job ends and frees a GPU. planning.py makes a new plan unless one is still being committed, and
plan_commands.py turns the plan into commands. Begin with planning.py.
"""
