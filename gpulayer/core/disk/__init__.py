"""Decide what a node removes when its disk runs short of space, and when it refuses new work instead.

An *item* is anything that a node stores, such as a sandbox or a set of weights. All items have one form (items.py), so
that one rule can compare them.

For example, a download needs 40 GiB. results.py says what kind of item each ended job's sandbox is, ranks.py says which
kinds can be fetched or built again, budget.py chooses among those, and node/disk removes them. If that is not enough,
the download is refused, and report.py says whose files fill the disk. Begin with ranks.py.
"""
