"""Fetch and store the weights of models, and the engines that run them. core/weights decides what to fetch.

A *set* is one directory of files with a manifest. An engine's installation is stored in the same way. The modules whose
names end in `_server` are programs that run inside a job.

For example, fetcher.py gets an order for a model, and downloads it through hub.py or from a peer. store.py checks the
digests, and protection.py keeps the directory read-only. Begin with store.py.
"""
