"""Build the addresses of an exposed service from the gateway facts in the nodes' records. Pure."""

from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.serving.gateway import GatewayFacts

# A gateway keeps serving while its daemon is down, which is the state `unsupervised`.
_SERVING_STATES = ("alive", "suspect", "unsupervised")


def gateway_of(node: NodeView) -> GatewayFacts:
    return (node.facts.gateway if node.facts is not None else None) or GatewayFacts()


def serving_nodes(table: Table, entry: NodeId) -> list[NodeView]:
    """Return the nodes whose gateway listens, the best one for a caller's link first.

    `entry` is the node through which the caller has reached the cluster. It comes first, because she may be unable to
    reach any other. Drained nodes come last, because their hosts are about to go down.
    """

    def rank(node: NodeView) -> tuple[bool, bool, bool, int, str]:
        is_drained = "draining" in node.marks
        return node.id != entry, is_drained, not node.is_self, _SERVING_STATES.index(node.state), node.name

    serving = (node for node in table.nodes.values() if node.state in _SERVING_STATES and gateway_of(node).url)
    return sorted(serving, key=rank)


def http_url(gateway: GatewayFacts, name: str, replica: int | None = None, *, by_domain: bool = False) -> str:
    """Return the URL of a service or of one replica.

    `by_domain` prefers the configured names to the node's own address: the public URL, and the service's host name.
    """
    origin = gateway.public_url if by_domain and gateway.public_url else gateway.url
    if replica is not None:
        return f"{origin}/s/{name}.{replica}/"
    if by_domain and gateway.domain:
        scheme, _, port = _split(origin)
        return f"{scheme}://{name}.{gateway.domain}{port}/"
    return f"{origin}/s/{name}/"


def tcp_address(gateway: GatewayFacts, port: int) -> str:
    return f"{_split(gateway.url)[1]}:{port}"


def _split(url: str) -> tuple[str, str, str]:
    """Return a gateway URL's scheme, its host, and `:port` or an empty string."""
    scheme, _, authority = url.partition("://")
    host, _, port = authority.rpartition(":")
    return (scheme, host, f":{port}") if port.isdecimal() else (scheme, authority, "")
