"""The daemon's side of `gpulayer apply` and `gpulayer export`.

A *description* is the JSON form of a user's TOML files: the services, models, routes and limits that should exist. A
*handover* moves a model's name from one service to another without an outage.

For example, a file raises a service's replicas from 1 to 2. reader.py matches the entry with the running
service, optional/apply/core computes the commands, and operations.py proposes them. Begin with that file.
"""
