"""The jobs. They act only when they are asked to, so that they need no clock."""

import os
import signal
import socket
import sys

MIB = 2**20
LINES = [f"line {number}\n" for number in range(60)]


def content_of(name, mib=1):
    """Return what a file of this name must contain. It is large enough for a full disk to covet it."""
    return name.encode().ljust(mib * MIB, b".")


def write(name, mib=1):
    with open(name, "wb") as file:
        file.write(content_of(name, mib))


def is_whole(path, mib=1):
    with open(path, "rb") as file:
        return file.read() == content_of(os.path.basename(path), mib)


def record(journal, what):
    """The journal tells the test what has really happened."""
    with open(journal, "a") as file:
        file.write(f"{os.getpid()} {os.environ['HOST_ADDRESS']} {what}\n")


def serve(journal):
    """Save a file for each name that arrives, and answer with the names of all that are whole."""
    record(journal, "running")
    with open("server.log", "a") as log:
        log.write("started\n")
    server = socket.create_server((os.environ["HOST_ADDRESS"], int(os.environ["PORT"])))
    while True:
        with server.accept()[0] as connection:
            try:
                line = connection.recv(100)
                if not line:
                    continue  # the daemon's check of the port
                if name := line.strip().decode():
                    write(name)
                notes = [each for each in os.listdir() if each.startswith("note-") and is_whole(each)]
                connection.sendall(" ".join(notes).encode())
            except OSError:
                pass


def train(journal):
    """Write half of the output, and the rest at SIGUSR1."""
    signals = {signal.SIGUSR1, signal.SIGTERM}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    write(f"run-{os.getpid()}", mib=0)
    with open("out.txt", "w", buffering=1) as output:
        output.writelines(LINES[:30])
        record(journal, "running")
        has_finished = signal.sigwait(signals) == signal.SIGUSR1
        if has_finished:
            output.writelines(LINES[30:])
    record(journal, "succeeded" if has_finished else "stopped")
    sys.exit(0 if has_finished else 143)


def produce(mib):
    write("result", int(mib))


def consume(job, mib):
    sys.exit(0 if is_whole(f"{os.environ['GPULAYER_INPUTS']}/{job}/result", int(mib)) else 1)


if __name__ == "__main__":
    {"serve": serve, "train": train, "produce": produce, "consume": consume}[sys.argv[1]](*sys.argv[2:])
