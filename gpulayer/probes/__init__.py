"""Programs that test a node from inside a job. Each needs only the standard library of Python 3.8."""
