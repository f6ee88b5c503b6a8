"""Real databases are saved while they write. Each save is loaded on another node, where it has every acknowledged row.

The jobs have an account, because PostgreSQL refuses to run as root. So this also shows that it owns the loaded files.
"""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.accounts import Accounts, open_directory
from tests.integration.daemon import Daemon, wait_for
from tests.integration.jobs import writers
from tests.own_ports import free_port

pytestmark = [pytest.mark.full, pytest.mark.root]

SAVES = 20
PROGRAM = ["/usr/bin/python3", "-c", Path(writers.__file__).read_text()]


@pytest.fixture(scope="module")
def nodes():
    with open_directory() as home, ExitStack() as stack:
        (accounts := Accounts(home / "accounts")).add("jobs")
        options = {"command": accounts.command(), "config": '[supervision]\nrun_as = "jobs"\n'}
        n1, n2 = (Daemon(home / name, name=name, peer_port=free_port(), **options) for name in ("n1", "n2"))
        stack.callback(n1.end)
        stack.callback(n2.end)
        token = n1.start().call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})["token"]
        n2.start("--join", f"127.0.0.1:{n1.peer_port}", env={"GPULAYER_JOIN_TOKEN": token})
        yield home, n1


@pytest.mark.parametrize("kind", ["delete", "wal", "mmap", "postgres"])
def test_every_save_has_the_acknowledged_rows(nodes, kind):
    if kind == "postgres" and writers.postgres_program("initdb") is None:
        pytest.skip("needs postgresql")
    home, n1 = nodes
    (acknowledged := home / kind).touch()
    acknowledged.chmod(0o666)
    options = {"stateful": True, "stop_grace_seconds": 1, "env": {"ACKNOWLEDGED": str(acknowledged)}}
    client = n1.client()
    writer = client.job(n1.submit([*PROGRAM, "write", kind], node="n1", **options))
    reader = client.job(n1.submit(["sleep", "3000"], node="n2", **options))
    rows = 0
    try:
        for _ in range(SAVES):
            wait_for(lambda rows=rows: acknowledged.stat().st_size > rows, what=lambda: n1.output(writer.id))
            rows = acknowledged.stat().st_size
            assert writer.save_directory(home / "save.tar")["paused_seconds"] is not None
            before = n1.wait_replica(reader.id, lambda each: each["pid"])["attempt"]
            assert reader.load_directory(home / "save.tar")["node"] == "n2"
            n1.wait_replica(reader.id, lambda each, before=before: each["attempt"] > before and each["pid"])
            counted = reader.exec([*PROGRAM, "count", kind])
            assert counted.exit_code == 0, counted.stderr.decode()
            assert int(counted.stdout) >= rows
        assert n1.job(writer.id)["restarts"] == 0
    finally:
        for job in (writer, reader):
            n1.cancel(job.id)
            n1.wait_ended(job.id)
