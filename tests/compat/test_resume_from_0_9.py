"""Release 0.9.0 resumed a stateful service by a copy, after its setup had run in a new directory."""

import pytest

from tests.compat.release import upgrade_at_once
from tests.integration.daemon import wait_for
from tests.integration.stateful_db import ok, run, submit

pytestmark = [pytest.mark.parametrize("version", ["0.9.0"]), pytest.mark.full]


def test_a_resume_that_is_in_its_setup_at_the_upgrade_gets_its_files(old_cluster, tmp_path):
    node = old_cluster[1]
    gate, found = tmp_path / "closed", tmp_path / "found"
    command = ["sh", "-c", f'echo "$(cat rows)" >> {found}; exec sleep 300']
    submit(node, command, "--setup", f"while [ -e {gate} ]; do sleep 0.1; done")
    run(node, "echo mine > rows")
    ok(node, "job", "cancel", "db", "--wait", "30s")
    gate.touch()
    ok(node, "job", "rerun", "db", "--resume", "--detach")
    node.wait_replica("db", lambda each: each["pid"])

    upgrade_at_once(old_cluster.all)
    gate.unlink()
    wait_for(lambda: found.read_text() == "\nmine\n")
