"""Ports that are this process's own: no other worker of the tests is given one, and no connection comes from one.

Who binds port 0 and lets it go has a number that may be anybody's a moment later, and a daemon that was killed may find
its own taken. So each process that tests has numbers of its own below the kernel's ephemeral range (32768 on), as long
as it lives: some to listen on, and as many for the services of the daemons that it starts.
"""

import socket
from functools import cache
from itertools import cycle

EACH = 500
PARTS = 5
# The only one of these ports on the Fetch standard's list of bad ports.
BLOCKED_BY_BROWSERS = 10_080
OWN = range(10_000, 20_000, EACH)
SERVICES_ABOVE = 10_000
"""Their services have the numbers so much higher: within those that a daemon takes by itself, 20000-29999."""


@cache
def _claimed() -> tuple[int, socket.socket]:
    """The first of ours, which is never given away: who has it bound has those behind it."""
    for first in OWN:
        claim = socket.socket()
        try:
            claim.bind(("127.0.0.1", first))
        except OSError:
            claim.close()
        else:
            return first, claim
    raise AssertionError(f"{len(OWN)} processes test on this host already")


@cache
def _numbers() -> cycle[int]:
    first, _ = _claimed()
    return cycle(port for port in range(first + 1, first + EACH) if port != BLOCKED_BY_BROWSERS)


def free_port() -> int:
    """One on which nobody listens, for streams and datagrams. It comes again only after all the others."""
    for _ in range(EACH):
        port = next(_numbers())
        with socket.socket() as streams, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
            try:
                streams.bind(("127.0.0.1", port))
                datagrams.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port
    raise AssertionError("every port of this process is in use")


def service_ports() -> str:
    """The range for the services of this process's daemons, as a configuration says it."""
    first = _claimed()[0] + SERVICES_ABOVE
    return f"{first}-{first + EACH - 1}"


def service_ports_of_node(number: int) -> str:
    """Return a part of that range. Two daemons that share a range can choose the same free port at the same moment."""
    size = EACH // PARTS
    first = _claimed()[0] + SERVICES_ABOVE + number % PARTS * size
    return f"{first}-{first + size - 1}"
