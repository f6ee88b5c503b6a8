"""The kinds of job options: how each is read and written in JSON, in Python, as a flag and in a job file.

For example, `--timeout` is declared as a duration. table.py finds the class for that *kind* in numbers.py, which reads
the flag's `2h` as 7200 seconds. A new option of an existing kind needs no code here. Begin with kind.py.
"""
