"""`job prune --free` says how large each snapshot is, and leaves those that something still needs."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import gpulayer as gl
from tests.accounts import Accounts, UserOf, open_directory
from tests.integration.daemon import Daemon
from tests.integration.run.repository import blocker, commit, ended, write
from tests.integration.running import AS_ACCOUNT

pytestmark = pytest.mark.shared_daemon

SAVE = ("sh", "-c", "mkdir -p out; head -c 3145728 /dev/zero > out/ckpt.pt")


@pytest.fixture
def train(project):
    """Return the id and the snapshot of an ended training."""
    write(project.directory, {"data/large.bin": "x" * 2**21})
    commit(project.directory, {".gitignore": "data/\nout/\ngo\nbest\n.venv/\n"})
    job = project.queue("--link", "data", "--name", "train", *SAVE)
    return job, ended(project, job)[0]["workdir"]


def stays_for(project, train):
    """Return what a prune says about a snapshot that it must leave."""
    job, snapshot = train
    code, _, errors = project.cli("job", "prune", "--free", job)
    assert (code != 0, os.path.exists(f"{snapshot}/out/ckpt.pt")) == (True, True), errors
    return errors


def test_it_stays_while_a_queued_job_names_it_in_a_variable_and_the_dry_run_has_its_size(project, train):
    job, snapshot = train
    listed = project.cli("job", "prune", "--free", "--dry-run", job)[2]
    assert [line.split()[0][:2] for line in listed.splitlines() if line.endswith(f" MiB  {snapshot}")] == ["3."], listed

    variables = {"CKPT_TOKEN": f"s3cret:{snapshot}/out/ckpt.pt"}
    reader = project.queue(
        *blocker(project), "--name", "reader", "sh", "-c", 'test -s "${CKPT_TOKEN#*:}"', env=variables
    )
    assert "reader needs" in stays_for(project, train)
    assert not [each for each in project.daemon.data_dir.glob("**/log.db*") if b"s3cret" in each.read_bytes()]
    project.go()
    ended(project, reader)

    [pruned] = json.loads(project.cli("job", "prune", "--free", "--json", job)[1])
    assert (pruned["snapshot_bytes"] // 2**20, os.path.exists(f"{snapshot}/out")) == (3, False)


@pytest.mark.full
@pytest.mark.parametrize("way", ["absolute", "relative", "link", "in a snapshot", "submit", "service", "schedule"])
def test_it_stays_for_each_way_to_name_it(project, train, way):
    path = f"{train[1]}/out/ckpt.pt"
    client = project.daemon.client()
    (project.directory / "best").symlink_to(f"{train[1]}/out")
    words = {
        "absolute": ["cat", path],
        "relative": ["echo", f"--init={os.path.relpath(path, project.directory)}"],
        "link": ["echo", "--init=best/ckpt.pt"],
        "in a snapshot": ["--snapshot", "cat", path],
    }
    if way in words:
        project.queue(*blocker(project), "--name", "reader", *words[way])
    elif way == "submit":
        client.submit(gl.batch(["sleep", "600"], name="reader", env={"CKPT": path}))
    elif way == "service":
        client.submit(gl.service(["sleep", "600"], name="reader", setup=f"cp {path} ."))
    else:
        client.schedule(gl.batch(["cat", path], name="reader"), "@yearly")
    assert "reader needs" in stays_for(project, train)
    if way == "schedule":
        client.remove_schedule("reader")


@pytest.mark.full
def test_a_private_sweep_is_measured_and_removed_with_all_its_tasks(project, train):
    sweep = project.queue("--private-copy", "--link", "data", "--completions", "2", *SAVE)
    run = Path(ended(project, sweep)[0]["origin"]["code"]["snapshot"]).parent
    follower = project.queue(*blocker(project), "--after", sweep, "true")
    project.go()
    ended(project, follower)
    [listed] = project.daemon.client().prune([sweep, follower], free=True, dry_run=True)[:1]
    assert listed["snapshot_bytes"] // 2**20 == 6
    assert project.cli("job", "prune", "--free", sweep)[0] == 0
    assert run.exists()  # the follower may have links to its outputs


def test_after_an_install_the_job_has_a_warning_and_its_snapshot_stays(project, train):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", project.directory / ".venv"], check=True)
    install = 'for site in .venv/lib/*/site-packages; do pwd -P > "$site/gpt.pth"; done; mkdir -p out; : > out/ckpt.pt'
    job = project.queue("--snapshot", "sh", "-c", install)
    status, said = ended(project, job)
    assert status["warning_codes"].count("environment_changed") == 1
    assert f"-m pip install --no-deps -e {project.directory}" in said
    assert "stays: the environment" in project.cli("job", "prune", "--free", "--dry-run", job)[2]
    assert "pip install" in stays_for(project, (job, status["workdir"]))


@pytest.mark.full
@pytest.mark.root
def test_a_root_daemon_checks_the_environment_under_the_users_account():
    with open_directory() as directory:
        accounts = Accounts(directory / "accounts")
        alice = accounts.add("alice")
        daemon = Daemon(directory / "n1", command=accounts.command())
        project = alice.home / "project"
        site = ".venv/lib/python3.11/site-packages"
        write(project, {".venv/pyvenv.cfg": "", f"{site}/gpt.pth": ""})
        for path in (project, *project.rglob("*")):
            os.lchown(path, alice.uid, alice.gid)
        try:
            token = UserOf(daemon.start(), "alice").token
            env = {"GPULAYER_URL": daemon.url, "GPULAYER_TOKEN": token, "USER": "alice", "PATH": "/usr/bin:/bin"}
            as_alice = [*AS_ACCOUNT, f"--reuid={alice.uid}", f"--regid={alice.gid}", sys.executable, "-m", "gpulayer"]
            install = ["run", "--snapshot", "sh", "-c", f"pwd > {site}/gpt.pth"]
            done = subprocess.run([*as_alice, *install], cwd=project, env=env, input="", capture_output=True, text=True)
            assert "repair it with" in done.stderr
        finally:
            daemon.end()
