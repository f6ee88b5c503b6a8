"""The operations that configure and inspect the gateways. The requests of a model's callers go to gpulayer/gateway.

A *route* is a model name that stands for other models. A *token* here is a unit of a model's text, and not a
credential.

For example, `gpulayer route set` reaches model_routes.py, which commits the route. Each gateway learns of the route
from the leader's next catalog. Begin with model_routes.py.
"""
