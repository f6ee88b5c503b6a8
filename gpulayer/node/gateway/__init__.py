"""The daemon's side of the gateway: start the workers (gpulayer/gateway), and keep them informed.

The *catalog* lists the exposed services, routes and keys. For example, when a key is created, catalog_publisher.py on
the leader sends a new catalog to every node. There, catalog_store.py saves it, and manager.py passes it to the workers.
Begin with manager.py.
"""
