"""Daemons on small disks, and jobs that leave results."""

import shutil
import subprocess
from contextlib import ExitStack, suppress

import pytest

import gpulayer as gl
from tests.integration.local_cluster import Hosts
from tests.root import require_root

MIB = 2**20
# On 200 MiB, room is short below 21 MiB, a shortage is urgent below 15 MiB, and the floor is 14 MiB.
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


def leave_free(node, mib):
    """Fill the disk as another program would."""
    with suppress(OSError), open(node.data_dir / "foreign", "ab", buffering=0) as file:
        file.write(bytes(shutil.disk_usage(node.data_dir).free - mib * MIB))


def events(node, kind):
    return [each for each in node.call("GET", "/v1/events?limit=1000") if each["kind"] == kind]
