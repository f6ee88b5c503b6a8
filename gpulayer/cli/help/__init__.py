"""The help pages of the command line.

For example, for `gpulayer submit -h`, command_page.py takes the examples and the common options from the command's
*declaration*, and layout.py fits them to the terminal. `--help` shows every option. Begin with declaration.py.
"""
