"""Use podman or Docker for the jobs with `--image`. *Engine* here means one of those, and not an inference engine.

For example, images.py pulls a job's image through client.py, and commands.py builds the command line that runs it. The
shim executes that command, so the container outlives the daemon. Begin with images.py.
"""
