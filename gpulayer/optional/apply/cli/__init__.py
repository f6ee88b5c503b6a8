"""The client's side of `gpulayer apply` and `gpulayer export`.

A *description* says which services, models, routes and limits should exist. Users write it as TOML, and the API takes
it as JSON.

For example, on `gpulayer apply cluster/`, files.py merges the files, to_json.py converts them, and sender.py sends the
result. report.py prints the changes, and waiting.py waits for the services. Begin with files.py.
"""
