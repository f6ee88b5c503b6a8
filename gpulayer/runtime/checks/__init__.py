"""Find out whether a service's run is ready for requests.

For example, listening_port.py sees in the kernel's table that the run listens on its port. If the job has a health
check, checker.py runs it (probes.py), and core/replica/health.py turns the results into a *verdict*. Begin with
listening_port.py.
"""
