"""Announce a lasting problem once, and later its recovery.

For example, when gpu1's disk stays too full for new replicas, low_disks.py announces that once, and not at each of
gpu1's reports. A *standstill* is a job that a fault has stopped for a while. Begin with low_disks.py.
"""
