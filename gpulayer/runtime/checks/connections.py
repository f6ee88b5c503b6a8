"""Observe the TCP connections to a run's port: count them for a drain, and report their traffic for a health check."""

import struct
from collections.abc import Callable

import structlog
import trio

from gpulayer.core.replica.streaming import Traffic
from gpulayer.runtime.checks import sock_diag

log = structlog.get_logger()

# The first counts follow each other closely: a server needs a moment to close what a gateway has just closed.
FIRST_POLL_SECONDS, POLL_SECONDS = 0.002, 0.1
# A connection in the accept queue is established. One in its handshake will be soon. A client that has closed only its
# sending side is still waiting for the response.
_OPEN = (sock_diag.ESTABLISHED, sock_diag.SYN_RECV, sock_diag.CLOSE_WAIT)
_INODE = struct.Struct("=68xI")  # idiag_inode in struct inet_diag_msg
_INET_DIAG_INFO = 2
# From struct tcp_info: tcpi_retransmits, tcpi_last_data_sent and tcpi_last_data_recv. Times are milliseconds ago.
_TCP_INFO = struct.Struct("=2xB41xI4xI")


def count_connections(port: int) -> int:
    """Return the number of open connections to a local port. Blocks, and raises OSError."""
    try:
        found = [(message[1], _INODE.unpack_from(message)[0]) for message in sock_diag.dump(_OPEN, port=port)]
    except OSError:
        rows = (columns for _, columns in sock_diag.proc_rows(_OPEN) if columns[1].endswith(f":{port:04X}"))
        found = [(int(columns[3], 16), int(columns[9])) for columns in rows]
    # A socket has no inode before it is accepted. If its client has closed by then, it was a probe or has given up.
    return sum(state != sock_diag.CLOSE_WAIT or inode != 0 for state, inode in found)


async def watch_connections(port: int, report: Callable[[int], None], is_over: Callable[[], bool]) -> None:
    """Report the number of connections whenever it changes, until `is_over`."""
    reported: int | None = None
    pause = FIRST_POLL_SECONDS
    while not is_over():
        try:
            count = await trio.to_thread.run_sync(count_connections, port, abandon_on_cancel=True)
        except OSError as error:
            # Without a count, the drain lasts until its timeout.
            log.warning("connections.not_counted", port=port, error=str(error))
        else:
            if count != reported:
                report(reported := count)
        await trio.sleep(pause)
        pause = min(2 * pause, POLL_SECONDS)


def traffic(port: int) -> list[Traffic]:
    """Return the traffic of each established connection to a local port; [] where sock_diag is unavailable. Blocks."""
    try:
        messages = sock_diag.dump((sock_diag.ESTABLISHED,), port=port, extension=_INET_DIAG_INFO)
    except OSError as error:
        log.warning("connections.traffic_not_read", port=port, error=str(error))
        return []
    infos = (sock_diag.attribute(message, _INET_DIAG_INFO) for message in messages)
    return [
        Traffic(sent_seconds_ago=sent / 1000, received_seconds_ago=received / 1000, is_retransmitting=retransmits > 0)
        for retransmits, sent, received in (
            _TCP_INFO.unpack_from(info) for info in infos if len(info) >= _TCP_INFO.size
        )
    ]
