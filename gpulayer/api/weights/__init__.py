"""The operations that list, pull, upload and remove the weights of models.

A *reference* names weights, and *pinning* replaces a branch in it with a commit. A *manifest* lists the files of one
*set* of weights.

For example, on `gpulayer model pull`, weight_sets.py pins the reference and finds the manifest. core/weights then
decides which node fetches from where. Begin with weights.py.
"""
