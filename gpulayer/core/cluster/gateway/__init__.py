"""Apply the commands about model names, routes, keys and token counts. core/gateway derives the catalog from them.

For example, an admin routes the name `chat` to Alice's model. model_routes.py stores the route, and route_bindings.py
*binds* its target to Alice, so that Bob cannot attract the requests by reusing her model's name. Begin with
model_routes.py.
"""
