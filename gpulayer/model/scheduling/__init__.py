"""The terms on which jobs share GPUs: limits, reservations, yields and autoscaling.

A service *yields* when it gives its GPUs to other work (pool.py). A *quota* limits what an owner holds at one time, and
a *budget* limits her GPU-hours (gpu_time.py). For example, with a quota of 4 GPUs, quota.py counts Alice's running
jobs, and her fifth job of one GPU waits. Begin with policy.py.
"""
