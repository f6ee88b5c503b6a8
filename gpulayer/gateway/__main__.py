"""Run a gateway worker: `python -m gpulayer.gateway SETTINGS INDEX CONTROL_FD [HTTP_FD] [CHOOSER_FD]`."""

import gc
import os
import resource
import signal
import socket
import sys

import msgspec

from gpulayer.gateway.host import DirectHost
from gpulayer.gateway.privileges import without_root
from gpulayer.gateway.worker import Worker
from gpulayer.wire.gateway import TUNNELS_INDEX, WorkerSettings


def main(settings: str, index: str, *fds: str) -> None:
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    sockets = [socket.socket(fileno=int(fd)) for fd in fds]
    decoded = msgspec.json.decode(settings, type=WorkerSettings)
    control_name = os.path.basename(sockets[0].getsockname())
    gc.freeze()
    with without_root(DirectHost(decoded, control_name), sockets) as host:
        if int(index) == TUNNELS_INDEX:
            worker = Worker(decoded, TUNNELS_INDEX, host, sockets[0], http=None, chooser=sockets[1])
        else:
            worker = Worker(decoded, int(index), host, *sockets)
        signal.signal(signal.SIGTERM, lambda *_: setattr(worker, "is_retiring_on_request", True))
        worker.loop.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
