"""Read a local directory of weights for an upload or an import.

For example, a training has left checkpoint-500 and checkpoint-1000, but no final model. training_checkpoints.py chooses
between them, and weight_scan.py hashes the files. A *pack* groups many files into one entry of a manifest. Begin with
weight_scan.py.
"""
