"""The transitions of the state machine in core/replica/lifecycle.py, by subject.

For example, starting.py handles a server's start, and readiness.py lists it once it listens. On a cancellation,
stopping.py drains and stops it, and endings.py decides the outcome. Begin with phases.py, which has the effects of
entering each *phase*.
"""
