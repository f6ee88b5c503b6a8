"""Apply the commands about tokens, people and secrets.

For example, an admin suspends Alice. person_access.py changes her one record and leaves her tokens as they are, so that
a restore brings all of them back. An *agent* here is a coding agent with a token of its own. Begin with credentials.py.
"""
