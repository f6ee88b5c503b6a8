"""Today's daemon opens the data directories and the backup of a release, raises the level, and loses nothing."""

import pytest

from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.compat.populating import assert_contains
from tests.compat.release import LEVELS, extract
from tests.compat.stored.logs import REFERENCE
from tests.compat.stored.replay import by_release
from tests.compat.stored.usage import backup_in, gpus_of, log_in, use
from tests.compat.versions import level_of
from tests.integration.daemon import wait_for
from tests.integration.programs import sh

# The other fields change by themselves once the daemon runs, or with the removal of n2.
LASTING = (
    *("cluster_id", "authority", "tokens", "agents", "people", "removed_people", "teams", "secrets"),
    *("quotas", "policy", "routes", "schedules", "destinations"),
)
OF_LIVE_JOBS = ("name", "number", "owner", "spec", "revision", "past", "submitted_at_utc")


def lasting_part(state):
    jobs = {
        id: job if "ended_at_utc" in job else {key: job[key] for key in OF_LIVE_JOBS if key in job}
        for id, job in state["jobs"].items()
    }
    return {key: state[key] for key in LASTING if key in state} | {"jobs": jobs}


@pytest.mark.full
def test_a_log_a_snapshot_and_a_backup_open_whole(release, make_daemon, tmp_path):
    home = tmp_path / "old"
    use(release, home)
    logs = {
        "log": [log_in(home / "log")],
        "snapshot": [log_in(home / "snapshot")],
        "backup": [backup_in((home / "backup.json").read_text())],
    }
    assert logs["log"][0].snapshot is None
    assert logs["snapshot"][0].snapshot
    assert logs["snapshot"][0].entries

    for kind, [expected] in by_release(extract(REFERENCE), logs).items():
        daemon = make_daemon(config=gpus_of("n1"))
        daemon.name = "n1"
        if kind == "backup":
            restored = daemon.cli("cluster", "restore", str(home / "backup.json"), "--name", "n1")
            assert restored.returncode == 0, restored.stderr
        else:
            daemon.place(home / kind)
        daemon.start()
        # The level waits for the second node, which is gone.
        assert level_of(daemon) == LEVELS[release.version]
        removal = {"abandon_replicas": True, "abandon_files": True}
        wait_for(lambda daemon=daemon, removal=removal: daemon.request("POST", "/v1/nodes/n2/remove", removal)[0] < 400)
        wait_for(lambda daemon=daemon: level_of(daemon) == SUPPORTED_LEVEL)

        state = backup_in(daemon.request("POST", "/v1/cluster/backup")[1]).snapshot
        lasting = lasting_part(expected["steps"]["the last state"])
        # A restore switches the retention period off, and says so.
        if kind == "backup" and lasting.get("policy", {}).pop("retention_seconds", None):
            assert "retention" in restored.stdout + restored.stderr
            assert "retention_seconds" not in state["policy"]
        assert_contains(state, lasting, kind)
        if "secrets" in state:
            daemon.wait_ended(daemon.batch(sh('echo "$TOKEN" | rev'), name="reader", secrets=["TOKEN"]))
            assert daemon.output("reader") == ["dnoces"]
        daemon.end()
