"""One function for each command. Its signature declares the options, and its docstring is the help.

The folder is flat, so that a command's name leads to its file. For example, `gpulayer job wait` is in job_wait.py, and
cli/command_tree.py registers it. Begin with secrets.py, which is a typical group of commands.
"""
