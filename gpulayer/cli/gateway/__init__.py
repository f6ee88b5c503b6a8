"""The options and reports of the commands that concern the gateway: URLs, keys, routes and token counts.

For example, once an exposed service is ready, urls.py prints its address and says whether requests need a key. Begin
with urls.py.
"""
