"""Collect what the gateways report to the leader.

For example, a request arrives for a model without replicas. reports.py keeps the gateway's report, traffic.py shows the
waiting request to the planner, and wakes.py times the *wake* until a replica is ready. An *unlisting* is a gateway's
confirmation that it sends nothing more to an instance. Begin with reports.py.
"""
