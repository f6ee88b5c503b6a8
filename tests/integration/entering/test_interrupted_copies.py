"""`job cp` continues after a cut, a restart or Ctrl-C, shows its progress, and stays out of the event loops."""

import os
import select
import signal
import socket
import socketserver
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest

import gpulayer as gl
from gpulayer.files.transfers.bundle_scan import scan
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.sessions import start

full = pytest.mark.full
SIZE = 64 * 2**20
KINDS = ["download", "upload", "collect"]


class Wire(socketserver.ThreadingTCPServer):
    """Counts the bytes between clients and a daemon. At `limit` it calls `fault`, and cuts if that returns nothing."""

    daemon_threads = True

    def __init__(self, daemon):
        super().__init__(("127.0.0.1", 0), None)
        self.daemon = daemon
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.token = daemon.call("POST", "/v1/tokens", {"role": "submit"})
        self.count = 0
        self.limit = None
        self.fault = lambda: None

    def finish_request(self, client, address):
        with suppress(OSError):
            port = int(self.daemon.url.rpartition(":")[2])
            with socket.create_connection(("127.0.0.1", port)) as server:
                while data := (source := select.select([client, server], [], [])[0][-1]).recv(65536):
                    (server if source is client else client).sendall(data)
                    self.count += len(data)
                    if self.limit and self.count >= self.limit:
                        self.limit = None
                        if not self.fault():
                            return


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2)
    try:
        hosts.start()
        hosts[1].wait_ended(hosts[1].batch(["true"], name="train"))
        yield hosts
    finally:
        hosts.end()


class Journey:
    """One directory that is copied through the node that does not hold the sandbox."""

    def __init__(self, hosts, kind, tmp_path):
        replica = hosts[1].replica("train")
        self.entry, self.holder = sorted(hosts.all, key=lambda node: node.name == replica["node"])
        remote = Path(replica["sandbox"], "work", tmp_path.name)
        self.source, self.parent = (tmp_path / "out", remote) if kind == "upload" else (remote / "out", tmp_path)
        remote.mkdir()
        self.source.mkdir()
        self.target = self.parent / ("0/out" if kind == "collect" else "out")
        self.wire = Wire(self.entry)
        self._arguments = {
            "download": (f"train:{remote.name}/out", tmp_path),
            "collect": (f"train.*:{remote.name}/out", tmp_path),
            "upload": (self.source, f"train:{remote.name}/"),
        }[kind]

    def fill(self, files=2, size=SIZE // 2):
        for number in range(files):
            (self.source / f"part-{number}").write_bytes(os.urandom(size))

    def copy(self):
        options = "--url", self.wire.url, "--token", self.wire.token["token"]
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with start(self.entry, "cp", *self._arguments, *options, **streams) as self.process:
            output, self.notes = self.process.communicate(timeout=3 * SECONDS_MAX)
        assert not output
        return self.process.returncode

    def staged(self):
        return list(self.parent.glob(".gpulayer-copy-*"))

    def complete(self, size=SIZE):
        assert self.copy() == 0, self.notes
        assert subprocess.run(["diff", "-rq", self.source, self.target]).returncode == 0
        assert self.wire.limit is None
        assert self.wire.count <= 1.15 * size
        assert not self.staged()


@pytest.fixture(params=KINDS)
def journey(request, hosts, tmp_path):
    journey = Journey(hosts, request.param, tmp_path)
    with journey.wire:
        threading.Thread(target=journey.wire.serve_forever, args=(0.02,), daemon=True).start()
        yield journey
        journey.wire.shutdown()
    subprocess.run(["rm", "-rf", journey.source, journey.target], check=True)


def bytes_of_the_loop(daemon):
    lines = Path(f"/proc/{daemon.pid}/task/{daemon.pid}/io").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines[:2])


def test_a_cut_copy_continues_outside_the_event_loops(hosts, journey):
    journey.fill()
    journey.wire.limit = 0.9 * SIZE
    before = sum(map(bytes_of_the_loop, hosts.all))
    journey.complete()
    assert sum(map(bytes_of_the_loop, hosts.all)) - before < SIZE / 10


@full
def test_the_names_of_small_files_do_not_cross_again_in_full(journey):
    journey.fill(10_000, 500)
    assert journey.copy() == 0
    subprocess.run(["rm", "-r", journey.target], check=True)
    size = journey.wire.count
    journey.wire.count = 0
    journey.wire.limit = 0.9 * size
    journey.complete(size)


@full
@pytest.mark.parametrize("which", ["entry", "holder"])
def test_a_copy_outlasts_a_restart(journey, which):
    journey.fill()
    journey.wire.limit = 0.5 * SIZE
    daemon = getattr(journey, which)
    later = threading.Timer(2, daemon.start)

    def restart():
        daemon.kill9() if which == "entry" else daemon.stop()
        later.start()
        return True

    journey.wire.fault = restart
    journey.complete()
    later.join()


@full
def test_a_repeated_command_continues_after_ctrl_c(journey):
    def interrupt():
        time.sleep(6)
        journey.process.send_signal(signal.SIGINT)

    journey.fill()
    journey.wire.limit = 0.8 * SIZE
    journey.wire.fault = interrupt
    assert journey.copy() != 0
    (staged,) = journey.staged()
    assert staged.name in journey.notes
    assert "% of 64" in journey.notes
    assert not journey.target.exists()
    assert not [each for each in scan(str(journey.parent), uses_gitignore=False) if staged.name in each.path]
    journey.complete()


@full
def test_a_revoked_token_ends_a_copy(journey):
    def revoke():
        journey.entry.request("DELETE", f"/v1/tokens/{journey.wire.token['id']}")
        time.sleep(8)
        return True

    journey.fill()
    journey.wire.limit = 2**20
    journey.wire.fault = revoke
    assert journey.copy() != 0
    assert not journey.target.exists()
    wait_for(lambda: not journey.staged())


def test_python_gets_progress_and_an_upload_without_room_is_refused(hosts, tmp_path):
    job = hosts[1].client().job("train")
    (tmp_path / "file").write_bytes(bytes(1000))
    seen = []
    job.copy_to(tmp_path / "file", on_transfer=seen.append)
    assert (seen[-1]["done_bytes"], seen[-1]["total_bytes"]) == (1000, 1000)
    os.truncate(tmp_path / "file", 2**43)
    with pytest.raises(gl.StorageFailed, match="no room for"):
        job.copy_to(tmp_path / "file")
    assert job.copy_from("file", tmp_path / "back")["bytes"] == 1000
