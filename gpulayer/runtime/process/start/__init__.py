"""The steps that start a run, one in each module. Begin with starter.py, which takes them in order.

For example, a training with a bundle and a checkpoint passes through three stages. First it gathers what may take long,
while its GPUs are not yet locked: account.py chooses the Unix account, and bundle.py and arrival.py fetch the files.

Then devices.py locks the GPUs, shim.py creates the sandbox and the shim, and files.py fills the working directory. The
*gate* (gate.py) restores the checkpoint, and waits until the log has recorded that the attempt is prepared.

Last, command.py describes the process, and launch.py sends that description to the shim.
"""
