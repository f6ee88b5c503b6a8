"""gpulayer job port-forward."""

import gc
import re
import socket
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import JobOrReplica, job_and_replica
from gpulayer.cli.render import note, print_now
from gpulayer.client.connecting.session import Session
from gpulayer.client.sync_base import open_session
from gpulayer.model.errors import GpulayerError, InvalidRequest, Refused
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, Kind
from gpulayer.system import waiting

# Below a node's limit on streams to another node. Further connections wait in the listen queue.
CONNECTIONS_MAX = 32


@Help(
    examples={
        "Reach a service's $PORT at 127.0.0.1:8000.": "gpulayer job port-forward web 8000",
        "Reach another port of a job.": "gpulayer job port-forward train 6006:6006",
    }
)
def job_port_forward(job: JobOrReplica, ports: str, /, *, connection: Connection = LOCAL) -> None:
    """Make a replica's port reachable on 127.0.0.1 of this machine, until Ctrl-C.

    Each connection goes to the replica where it runs at that moment, so the forward survives restarts and moves.

    Parameters
    ----------
    ports
        LOCAL or LOCAL:REMOTE. REMOTE defaults to the replica's $PORT. LOCAL 0 takes any free port.
    """
    gc.enable()
    name, replica = job_and_replica(job, connection)
    given = re.fullmatch(r"([0-9]{1,5})(?::([0-9]{1,5}))?", ports)
    if given is None or int(given[1]) > 65535 or not 1 <= int(given[2] or 1) <= 65535:
        raise InvalidRequest(
            f"{ports!r} is not LOCAL or LOCAL:REMOTE", hint="use port numbers, as in 8888 or 8888:6006"
        )
    body = {"replica": replica, "port": given[2] and int(given[2])}
    connect = partial(open_session, connection.client(), name, "forward", body)
    connect().close()  # reports an unknown job or a missing role now
    try:
        listener = socket.create_server(("127.0.0.1", int(given[1])))
    except OSError as error:
        raise Refused(f"cannot listen on port {given[1]}: {error.strerror}", hint="choose another, or 0") from None
    with listener:
        print_now(f"127.0.0.1:{listener.getsockname()[1]}")
        note(f"forwarding to {job}; Ctrl-C stops")
        slots = threading.Semaphore(CONNECTIONS_MAX)
        while waiting.until(lambda seconds: slots.acquire(timeout=seconds)):
            local, _ = waiting.on_socket(listener, listener.accept)
            threading.Thread(target=_serve, args=(local, connect, slots), daemon=True).start()


def _serve(local: socket.socket, connect: Callable[[], Session], slots: threading.Semaphore) -> None:
    try:
        with local, suppress(OSError), closing(connect()) as session:
            local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            _relay(local, session)
    except GpulayerError as error:
        note(f"warning: {error.message}")
    finally:
        slots.release()


def _relay(local: socket.socket, session: Session) -> None:
    has_input = True
    while session.result is None:
        frames, readable = session.poll([local.fileno()] if has_input and session.can_send else [])
        for frame in frames:
            local.shutdown(socket.SHUT_WR) if frame.kind == Kind.EOF else local.sendall(frame.payload)
        if readable:
            data = local.recv(PAYLOAD_BYTES_MAX)
            session.send(Frame(Kind.DATA, data) if (has_input := bool(data)) else Frame(Kind.EOF))
