"""The interfaces through which a handler uses its daemon.

The api layer may not import the node layer. Each *component* is therefore declared here, and the daemon supplies an
object that implements it.

For example, a handler proposes a command through cluster.py, and node/components/cluster.py passes that command to the
Raft server. Begin with facade.py, which lists the components.
"""
