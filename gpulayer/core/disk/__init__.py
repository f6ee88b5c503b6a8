"""Decide what a node removes when its disk runs short of space.

An *item* is anything that a node stores, such as a sandbox or a set of weights. All items have one form (items.py), so
that one rule can compare them.

For example, a download needs 40 GiB. results.py says what kind of item each ended job's sandbox is, ranks.py ranks
the kinds, budget.py chooses the items that go, and node/disk removes them. Begin with ranks.py.
"""
