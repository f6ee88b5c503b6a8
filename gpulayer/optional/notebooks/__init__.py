"""Start and open a person's JupyterLab. Begin with rules.py; operations.py is the API, and command.py the command.

The core keeps the rules that act on a running notebook, which model/serving/notebooks.py recognizes.
"""
