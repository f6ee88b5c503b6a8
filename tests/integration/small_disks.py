"""Daemons on small disks, and jobs that leave results."""

import json
import shutil
import subprocess
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

import gpulayer as gl
from tests.integration.daemon import UnixConnection
from tests.integration.local_cluster import Hosts
from tests.root import require_root

MIB = 2**20
# On 200 MiB, the reserve is 21 MiB, and the floor is 14 MiB.
CONFIG = '[storage]\nfree_min = "12MiB"\n'


@pytest.fixture
def small_disks(tmp_path):
    """Return a function that starts a cluster whose last `small` nodes have a disk of 200 MiB."""
    require_root()

    def start(count=1, options="size=200m", command=None, config="", small=1):
        hosts = Hosts(tmp_path, count, config=CONFIG + config)
        for each in hosts.all if command else ():
            each.command = list(command)
        for disk in (each.data_dir for each in hosts.all[-small:]):
            disk.mkdir(parents=True)
            if subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", disk], check=False).returncode:
                pytest.skip("cannot mount a file system")
            stack.callback(subprocess.run, ["umount", "-l", disk], check=True)
        stack.callback(hosts.end)
        return hosts.start()

    with ExitStack() as stack:
        yield start


def result(client, name, mib, **options):
    script = f"head -c {mib * MIB} /dev/zero > model; echo trained"
    job = client.submit(gl.batch(["sh", "-c", script], name=name, **options))
    job.wait()
    return job


def has_files(node, job):
    return (node.data_dir / "sandboxes" / f"{job.id}.0.1" / "work").exists()


@contextmanager
def stalled_copy(node, job):
    """Begin to download a result, and never read it. The result must be larger than the buffers on its way."""
    body = json.dumps({"path": "model"}).encode() + b"\n"
    head = f"POST /v1/jobs/{job.id}/download HTTP/1.1\r\nHost: n\r\nContent-Type: application/json\r\n"
    with closing(UnixConnection(node.socket, timeout=60)) as connection:
        connection.connect()
        link = connection.sock
        link.sendall(f"{head}Transfer-Encoding: chunked\r\n\r\n{len(body):x}\r\n".encode() + body + b"\r\n")
        received = b""
        while b"model" not in received:
            received += (piece := link.recv(4096))
            assert piece, received
        yield


def leave_free(node, mib):
    """Fill the disk as another program would."""
    with suppress(OSError), open(node.data_dir / "foreign", "ab", buffering=0) as file:
        file.write(bytes(shutil.disk_usage(node.data_dir).free - mib * MIB))


def events(node, kind):
    return [each for each in node.call("GET", "/v1/events?limit=1000") if each["kind"] == kind]
