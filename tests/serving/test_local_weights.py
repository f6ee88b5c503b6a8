"""A model on the daemon's own host is read once, and not again while it is unchanged."""

import hashlib
import os
import socket
import sys
import time

import pytest

from gpulayer.files.transfers import passed_files
from gpulayer.files.weights.weight_scan import stamp_of
from gpulayer.model.trees.weights import File
from gpulayer.runtime.weights.upload_file import UploadFile
from tests.integration.daemon import Daemon

SIZE = 64 * 2**20


def bytes_read():
    """This includes the children that have ended."""
    with open("/proc/self/io") as counts:
        return int(dict(line.split(":") for line in counts)["rchar"])


def test_unchanged_weights_are_not_read_again_and_changed_ones_are(tmp_path):
    (model := tmp_path / "model").mkdir()
    (weights := model / "weights.bin").write_bytes(b"old".ljust(SIZE))
    daemon = Daemon(
        tmp_path / "node",
        command=["env", sys.executable, "-m", "gpulayer"],
        env={"XDG_CACHE_HOME": str(tmp_path / "cache")},
    )

    def use():
        """Return what a job sees, and how often the command has read the weights."""
        before = bytes_read()
        done = daemon.cli("submit", "--weights", str(model), "--", "sh", "-c", 'head -c 3 "$GPULAYER_WEIGHTS"/*')
        assert done.returncode == 0, done.stderr
        return done.stdout.strip(), (bytes_read() - before) // SIZE

    try:
        daemon.start()
        assert [use(), use()] == [("old", 1), ("old", 0)]
        assert weights.stat().st_nlink == 1
        was = weights.stat()
        weights.write_bytes(b"new".ljust(SIZE))
        os.utime(weights, ns=(was.st_atime_ns, was.st_mtime_ns))
        assert use() == ("new", 1)
        next(tmp_path.glob("cache/gpulayer/digests/*")).write_bytes(b"\xc1 damaged")
        assert use() == ("new", 1)
    finally:
        daemon.end()


@pytest.mark.parametrize("case", ["trusted", "role user", "changed since", "no stamp"])
def test_a_stated_digest_counts_only_for_an_unchanged_file_of_a_trusted_client(tmp_path, case):
    (source := tmp_path / "source").write_bytes(b"data")
    stamp = "" if case == "no stamp" else stamp_of(source.stat())
    if case == "changed since":
        os.utime(source, (time.time() + 1,) * 2)
    target = UploadFile(File("f", 4, "0" * 64), tmp_path / "partial")
    with open(source, "rb") as file, passed_files.offered(file.fileno(), stamp) as secret:
        target.copy(secret, may_trust=case != "role user")
    assert target.path.read_bytes() == b"data"
    assert target.digest == ("0" * 64 if case == "trusted" else hashlib.sha256(b"data").hexdigest())


def test_a_file_is_passed_only_for_its_secret():
    with open(__file__, "rb") as file, passed_files.offered(file.fileno(), "") as secret:
        with socket.socket(socket.AF_UNIX) as other:
            other.connect(passed_files._address(secret))
            other.sendall(bytes(len(secret)))
            assert socket.recv_fds(other, 100, 1)[:2] == (b"", [])
        os.close(passed_files.take_file(secret).fd)
