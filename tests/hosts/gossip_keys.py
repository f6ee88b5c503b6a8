"""Read the hosts' gossip keys, and replay their packets."""

from gpulayer.model.ids import NodeId
from gpulayer.runtime.pki.keystore import TrustFiles
from tests.hosts.hosts import PEER_PORT, Node

# Sends a file's packets (hex, one per line) to a peer port, and prints the number of datagrams received in reply.
REPLAY = f"""
import select, socket, sys, time
thief = socket.socket(type=socket.SOCK_DGRAM)
for line in open(sys.argv[2]):
    thief.sendto(bytes.fromhex(line), (sys.argv[1], {PEER_PORT}))
    time.sleep(0.001)
print(len(select.select([thief], [], [], 1.0)[0]))
"""


def keys_of(node: Node) -> list[str]:
    """Return the gossip keys on the node's disk. The first is used for encryption."""
    return [f"{key.id:08x}" for key in TrustFiles(node.data_dir).read(NodeId(node.id)).key_ring.keys]
