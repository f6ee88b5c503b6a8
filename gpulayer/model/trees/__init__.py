"""The formats of the file trees that nodes copy: bundles and weights.

A *manifest* lists a tree's files with their digests. For example, a user's directory becomes a *bundle* of *chunks*
(bundle.py), and a second submit uploads only the chunks that have changed. Begin with bundle.py.
"""
