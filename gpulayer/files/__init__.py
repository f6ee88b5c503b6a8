"""Read and write users' files, for both the client and the daemon. It imports only the model and system layers.

For example, text.py decodes a job file, and toml.py parses it and reports a key that is below the wrong table. The
folders handle whole trees, a project's code and the files of models. Begin with text.py.
"""
