"""`--target local`: run one job without a daemon, on a private node (node.py). Begin with local_run.py."""
