"""The routines that pass through the gateway, which the daemons of tests/virtual do not run."""

import os
from pathlib import Path

import pytest

from tests.integration.daemon import wait_for
from tests.integration.inference import ENGINE, ENV, ask, new_key
from tests.integration.traffic import gateway_port

ROUNDS = 50
EARLY_ROUND = 20
# Idle connections come and go. A leak would add at least one file in each round.
SPARE_FILES = 10
SPARE_KIB = 4096


def open_files(pid):
    return len(os.listdir(f"/proc/{pid}/fd"))


def resident_kib(pid):
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") // 1024


@pytest.mark.full
def test_fifty_keys_and_updates_of_a_model_leave_nothing_in_the_daemon_or_its_gateway(daemon):
    daemon.wait_ready(daemon.submit(ENGINE, name="llm", model="org/old", env=ENV))
    port = gateway_port(daemon)
    processes = daemon.pid, *daemon.gateway_workers()
    key = new_key(daemon, [port])

    for number in range(1, ROUNDS + 1):
        old, key = key, new_key(daemon, [port])
        daemon.client().revoke_token(old["id"])
        wait_for(lambda old=old: ask(port, old).status == 401)
        update = daemon.cli("job", "update", "llm", "--min-healthy", "0s", "--env", f"ROUND={number}")
        assert update.returncode == 0, update.stderr
        assert ask(port, key).status == 200
        if number == EARLY_ROUND:
            early = {pid: (open_files(pid), resident_kib(pid)) for pid in processes}

    for pid, (files, kib) in early.items():
        assert open_files(pid) <= files + SPARE_FILES
        assert resident_kib(pid) <= kib + SPARE_KIB
