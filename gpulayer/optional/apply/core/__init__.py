"""Compute what `gpulayer apply` must change.

A *description* is what a user's files ask for. A *set* records which objects those files have created, so that a prune
removes nothing else.

For example, the files name a new service and no longer name an old one. description.py tries the submission on the
current state, and set_members.py decides whether the old service may be pruned. Begin with description.py.
"""
