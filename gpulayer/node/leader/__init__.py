"""The tasks that run while this node leads. Most of their decisions are in core/leader.

For example, this node wins an election, and leadership.py starts leader_loop.py. That loop feeds each new state to the
leader's cores, and proposes the commands that they return. Begin with leader_loop.py.
"""
