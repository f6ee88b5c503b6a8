"""A stream through `--uses` between two real hosts never looks complete after one of them is cut off."""

import sys

import pytest

from tests.integration.daemon import wait_for

pytestmark = [pytest.mark.full, pytest.mark.root, pytest.mark.production_timing]

FEED = """
import os, socket
server, kept = socket.create_server((os.environ["HOST"], int(os.environ["PORT"]))), []
while True:
    kept.append(server.accept()[0])
    kept[-1].send(bytes(15_000))
"""
READER = """
import os, socket
sock = socket.create_connection((os.environ["FEED_HOST"], int(os.environ["FEED_PORT"])))
print(len(sock.recv(15_000, socket.MSG_WAITALL)), flush=True)
try:
    print("a clean end" if sock.recv(1) == b"" else "more")
except ConnectionResetError:
    print("a reset")
"""


@pytest.mark.parametrize("is_private", [True, False])
def test_a_reader_gets_a_reset_when_the_services_host_is_cut_off(make_cluster, is_private):
    cluster = make_cluster(3).start()
    near, far, third = cluster.nodes
    near.wait_ready(near.submit([sys.executable, "-c", FEED], name="feed", node="n2", private=is_private))
    reader = near.batch([sys.executable, "-c", READER], node="n1", uses=["feed"])
    wait_for(lambda: near.job(reader)["state"] == "running" and near.output(reader))
    cluster.lan.cut([far.host], [near.host, third.host])
    wait_for(lambda: len(near.output(reader)) == 2, 120)
    assert near.output(reader) == ["15000", "a reset"]
