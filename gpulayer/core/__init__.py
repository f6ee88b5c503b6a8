"""The rules of gpulayer, as pure functions and state machines.

A *core* takes an event and the time, and returns *effects*, such as a message to send. It reads no clock and does no
I/O. A *shell* in the runtime or node layer carries the effects out. The simulator in tests/sim can therefore run the
same rules on simulated time.

For example, consensus/ replicates a job's submission, and cluster/ applies it. leader/ asks placement/ for a node,
orders/ delivers the assignment, and agent/ and replica/ decide when the process starts. Begin with base.py.
"""
