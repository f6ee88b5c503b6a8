"""The jobs. They act only when they are asked to, so that they need no clock."""

import os
import signal
import socket
import sys


def serve():
    """Store each line that arrives, and answer with all that are stored."""
    with open("server.log", "a") as log:
        log.write("started\n")
    server = socket.create_server((os.environ["HOST_ADDRESS"], int(os.environ["PORT"])))
    while True:
        with server.accept()[0] as connection:
            try:
                if line := connection.recv(100).strip():
                    with open("notes.txt", "ab") as notes:
                        notes.write(line + b"\n")
                with open("notes.txt", "rb") as notes:
                    connection.sendall(notes.read())
            except OSError:
                pass


def train(journal):
    """Succeed at SIGUSR1. The journal tells the test what has really happened."""

    def record(what):
        with open(journal, "a") as file:
            file.write(f"{os.getpid()} {os.environ['HOST_ADDRESS']} {what}\n")

    signals = {signal.SIGUSR1, signal.SIGTERM}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    record("running")
    has_finished = signal.sigwait(signals) == signal.SIGUSR1
    record("succeeded" if has_finished else "stopped")
    sys.exit(0 if has_finished else 143)


if __name__ == "__main__":
    {"serve": serve, "train": train}[sys.argv[1]](*sys.argv[2:])
