"""Run the daemons of a Lan as an account that is not root, and call their services."""

import subprocess

import pytest

from tests.hosts.network import missing


@pytest.fixture(scope="module")
def without_root():
    """The prefix of a command. Daemons share one user namespace, or the next could not inspect the last's replicas."""
    if reason := missing():
        pytest.skip(reason)
    command = "unshare", "--map-user=65534", "--map-group=65534", "sh", "-c", "echo; exec sleep infinity"
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        yield "nsenter", "--user", f"--target={holder.pid}", "--preserve-credentials"
        holder.kill()


def answers(node, url, key=""):
    """Return whether a client on the node's host gets the status 200."""
    curl = node.host.inside("curl", "-fsk", "--noproxy", "*", "-m", "5", "-H", f"Authorization: Bearer {key}", url)
    return subprocess.run(curl, capture_output=True, check=False).returncode == 0
