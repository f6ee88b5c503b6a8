"""Each release's data directory, backup and shims work with the current code, and so do the last one's clients."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

import gpulayer
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.compat.populating import KEY, KEYED_BATCH, assert_contains, populate
from tests.compat.release import COMMITS, LATEST, Release, upgrade
from tests.integration.conftest import TWO_GPUS, DaemonMaker
from tests.integration.daemon import GPULAYER, Daemon, get, wait_for
from tests.integration.programs import serve

SNAPSHOTS = "[storage]\nsnapshot_every = 5\n"


def replicated_state(daemon: Daemon) -> dict[str, Any]:
    """Return what the API shows of the replicated state that populate() created."""
    paths = ("/v1/jobs/llm/spec", "/v1/jobs/llm/history", "/v1/jobs/waits/spec", "/v1/jobs/train/spec", "/v1/tokens")
    cluster, train = daemon.call("GET", "/v1/cluster"), daemon.job("train")
    return {path: daemon.call("GET", path) for path in paths} | {
        "cluster": [cluster["cluster_id"], cluster["authority"]],
        "train": [train["id"], train["state"], train["replicas"][0]["last_exit"]],
    }


def assert_state_survived(daemon: Daemon, before: dict[str, Any]) -> None:
    assert daemon.call("GET", "/v1/cluster")["feature_level"] == SUPPORTED_LEVEL  # from the first request on
    assert_contains(replicated_state(daemon), before)
    assert before["/v1/jobs/waits/spec"]["gpu_model"] in ("A100", ["A100"])
    # An H100 is free, so this job would start if its requirement had been dropped.
    assert "A100" in daemon.replica("waits")["reason"]["text"]
    assert daemon.call("POST", "/v1/jobs", KEYED_BATCH, headers=KEY)["replayed"]


def files_of(directory: Path) -> dict[str, bytes]:
    of_any_start = ("lock", "last-failure.json")
    files = (path for path in directory.iterdir() if path.is_file() and path.name not in of_any_start)
    return {path.name: path.read_bytes() for path in files}


@pytest.mark.parametrize(
    ("version", "config"),
    [
        pytest.param(
            version,
            config,
            id=f"{version}-{name}",
            marks=() if (version, name) == (LATEST, "snapshot") else pytest.mark.full,
        )
        for version in COMMITS
        for name, config in (("snapshot", SNAPSHOTS), ("log", ""))
    ],
)
def test_an_old_data_directory_and_its_running_shims_work(
    release: Release, make_daemon: DaemonMaker, config: str
) -> None:
    daemon = release.start(make_daemon(config=config + TWO_GPUS))
    populate(daemon)
    assert ("voter.snapshot" in daemon.log_tail(1000)) == bool(config)
    before, replica = replicated_state(daemon), daemon.replica("llm")
    events = daemon.call("GET", "/v1/jobs/train/events")
    assert release.runs_shims_of(daemon)

    assert daemon.stop() == 0
    get(replica["endpoint"], "/say/between-versions")
    upgrade(daemon)

    assert_state_survived(daemon, before)
    assert_contains(daemon.call("GET", "/v1/jobs/train/events"), events)
    assert daemon.output("train") == ["trained"]
    assert daemon.wait_ready("llm") == [replica["endpoint"]]
    usage = daemon.call("GET", "/v1/usage")
    # 0.1.0 keeps no usage, so the entries that its snapshot has replaced are missing.
    is_complete = not config or release.version != "0.1.0"
    assert ([row["job"] for row in usage["rows"]], usage["is_complete"]) == (["llm"], is_complete)
    assert daemon.replica("llm")["pid"] == replica["pid"]
    wait_for(lambda: daemon.output("llm")[-2:] == ["loaded", "between-versions"], what=lambda: daemon.output("llm"))

    # The old shim reports an exit to the new daemon, starts the next run, and stops it.
    get(replica["endpoint"], "/exit/7")
    restarted = daemon.wait_replica("llm", lambda now: now["state"] == "ready" and now["pid"] != replica["pid"])
    assert get(restarted["endpoint"], "/env/MODEL") == "b"
    assert release.runs_shims_of(daemon)
    daemon.cancel("llm")
    assert daemon.wait_ended("llm")["state"] == "cancelled"
    daemon.wait_nothing_left()


@pytest.mark.full
def test_an_old_backup_restores_and_the_release_refuses_what_comes_after(
    release: Release, make_daemon: DaemonMaker, tmp_path: Path
) -> None:
    old = release.start(make_daemon(config=TWO_GPUS, name="lost"))
    populate(old)
    before = replicated_state(old)
    assert old.cli("cluster", "backup", str(tmp_path / "old.json")).returncode == 0
    old.end()

    new = make_daemon(config=TWO_GPUS)
    new.name = old.name
    restored = new.cli("cluster", "restore", str(tmp_path / "old.json"), "--name", new.name)
    assert restored.returncode == 0, restored.stderr
    assert_state_survived(new.start(), before)

    assert new.cli("cluster", "backup", str(tmp_path / "new.json")).returncode == 0
    empty = make_daemon()
    if release.has_current_level:
        assert release.cli(empty, "cluster", "restore", str(tmp_path / "new.json")).returncode == 0
        return
    refused = release.cli(empty, "cluster", "restore", str(tmp_path / "new.json"))
    assert refused.returncode == 2
    assert "that wrote it" in refused.stderr
    assert not empty.data_dir.exists()

    # A restored directory is locked against the release before its first start.
    assert empty.cli("cluster", "restore", str(tmp_path / "new.json")).returncode == 0
    files = files_of(empty.data_dir)
    refused = release.cli(empty, "up", "--config", str(empty.config_path), "--api-port", "0", "--peer-port", "0")
    assert refused.returncode == 1
    assert re.search("was written by a newer gpulayer|requires feature level", " ".join(refused.stderr.split()))
    assert files_of(empty.data_dir) == files


CLIENT_SCRIPT = """
import json, sys, trio, gpulayer as gl

assert gl.__version__ == sys.argv[1]
client = gl.connect()
job = client.submit(gl.service(json.loads(sys.argv[2]), name="py", gpus=1, gpu_model="H100"))
[endpoint] = job.endpoints(wait=60)
assert job.scale(2)["replicas"] == 2
assert job.status()["name"] == "py" and job.history()[0]["revision"] == 1
assert client.nodes()[0]["name"] == client.cluster()["leader"] == client.status()["node"]
try:
    client.job("missing").status()
    sys.exit("expected NotFound")
except gl.NotFound:
    pass
batch = client.submit(gl.batch(["echo", "hello"]))
assert batch.wait(60)["state"] == "succeeded"
assert "hello" in [line.text for line in batch.logs()]
job.cancel(wait=60)

async def main():
    async with gl.aio.connect() as client:
        assert len(await client.jobs("ended")) == 2

trio.run(main)
"""


@pytest.mark.parametrize("version", [LATEST])
def test_the_old_python_client_and_cli_work_against_the_current_daemon(
    release: Release, make_daemon: DaemonMaker
) -> None:
    daemon = make_daemon(config=TWO_GPUS).start()
    done = release.script(daemon, CLIENT_SCRIPT, release.version, json.dumps(serve()))
    assert done.returncode == 0, done.stderr

    def cli(*arguments: str, code: int = 0) -> str:
        done = release.cli(daemon, *arguments)
        assert done.returncode == code, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout

    assert release.version in cli("--version")
    cli("submit", "--service", "--name", "web", "--gpus", "1", "--gpu-model", "H100", "--", *serve("--say", "loaded"))
    assert daemon.wait_ready("web")[0] in cli("job", "endpoints", "web")
    cli("job", "update", "web", "--env", "MODEL=b", "--min-healthy", "0s")
    assert get(daemon.wait_ready("web")[0], "/env/MODEL") == "b"
    assert "ready" in cli("job", "status", "web")
    assert "loaded" in cli("job", "logs", "web")
    assert f"version={gpulayer.__version__}" in cli("status")
    assert daemon.name in cli("node", "list")
    assert f"leader={daemon.name}" in cli("cluster", "status")
    cli("job", "cancel", "web")
    assert daemon.wait_ended("web")["state"] == "cancelled"


@pytest.mark.full
@pytest.mark.parametrize("version", [LATEST])
def test_the_current_cli_works_against_an_old_daemon(release: Release, make_daemon: DaemonMaker) -> None:
    """Between installing the new version and restarting the daemon, this is what an operator runs."""
    daemon = release.start(make_daemon())
    daemon.command = make_daemon().command
    for arguments, expected in [
        (("submit", "--service", "--name", "web", "--", *serve()), "127.0.0.1:"),
        (("job", "status", "web"), "ready"),
        (("node", "list"), release.version),
        (("cluster", "status"), f"leader={daemon.name}"),
    ]:
        done = daemon.cli(*arguments)
        assert done.returncode == 0, done.stderr
        assert expected in done.stdout


@pytest.mark.full
@pytest.mark.parametrize("version", [LATEST])
def test_the_current_cli_follows_the_output_of_a_released_daemon(make_daemon: DaemonMaker, release: Release) -> None:
    daemon = make_daemon(command=release.command).start()
    daemon.command = list(GPULAYER)
    assert daemon.cli("submit", "--name", "old", "echo", "trained").stdout == "trained\n"
    assert "\ntrained\n" in daemon.cli("job", "logs", "-f", "old").stdout
