"""Import gpulayer once, and fork a process for each request of process.py. Ends when its input closes.

client: a Request, with descriptors      child:  its pid, once it has its session
                                         server: the pid again, once the child has ended
client: "reap"                           server: the wait status
"""

import gc
import os
import pickle
import select
import signal
import socket
import sys
from contextlib import suppress

from tests.forking import child, process
from tests.forking.preload import preload

DESCRIPTORS_MAX = 64


class Children:
    def __init__(self):
        self.pids = {}
        """By the link to the client."""
        self._announced = set()
        self._abandoned = set()

    def announce_exits(self):
        for link, pid in self.pids.items():
            if pid not in self._announced and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                self._announced.add(pid)
                with suppress(OSError):  # the client is gone
                    link.send(b"%d" % pid)
        self._abandoned = {pid for pid in self._abandoned if not os.waitpid(pid, os.WNOHANG)[0]}

    def release(self, link):
        """The client has seen the exit, or has ended itself."""
        pid = self.pids.pop(link)
        with link, suppress(OSError):
            if pid in self._announced:
                self._announced.remove(pid)
                status = os.waitpid(pid, 0)[1]
                link.recv(32)
                link.send(b"%d" % status)
            else:
                self._abandoned.add(pid)


def serve(listener):
    """Return only in a child, with its link, request and descriptors."""
    children = Children()
    signals, wakeup = socket.socketpair()
    wakeup.setblocking(False)
    signal.set_wakeup_fd(wakeup.fileno(), warn_on_full_buffer=False)
    # After Ctrl-C, the tests still need the server to end their daemons.
    for number in (signal.SIGCHLD, signal.SIGINT):
        signal.signal(number, lambda *_: None)
    while True:
        ready, _, _ = select.select([sys.stdin, listener, signals, *children.pids], [], [])
        if sys.stdin in ready:
            os._exit(0)
        if signals in ready:
            signals.recv(4096)
        for link in children.pids.keys() & ready:
            children.release(link)
        children.announce_exits()
        if listener not in ready:
            continue

        link, _ = listener.accept()
        message, descriptors, _, _ = socket.recv_fds(link, process.MESSAGE_BYTES_MAX, DESCRIPTORS_MAX)
        if not message:  # the client was killed
            link.close()
        elif pid := os.fork():
            children.pids[link] = pid
            for each in descriptors:
                os.close(each)
        else:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            for each in (listener, signals, wakeup, *children.pids):
                each.close()
            return link, pickle.loads(message), descriptors


def main():
    listener = socket.socket(fileno=int(sys.argv[1]))
    server = process.Server(listener.getsockname(), process.start_conditions(os.environ))
    process.enable(lambda _: server, journal=sys.argv[2])
    gc.disable()
    preload()
    gc.freeze()
    gc.enable()
    child.run(*serve(listener))


if __name__ == "__main__":
    main()
