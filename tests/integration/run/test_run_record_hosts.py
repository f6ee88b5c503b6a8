"""The records of a job's files across nodes, accounts and restarts of the daemon."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from tests.accounts import Accounts, UserOf, open_directory
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import Daemon, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.run.repository import commit, ended, write
from tests.integration.running import AS_ACCOUNT, UNTIL_GO, Project

pytestmark = pytest.mark.full


def codes_of(status):
    return [each["code"] for each in status["warnings"]]


@pytest.mark.parametrize("ends_without_daemon", [False, True])
def test_a_task_is_recorded_after_a_restart_of_the_daemon(project, ends_without_daemon):
    commit(project.directory, {".gitignore": "data/\n"})
    write(project.directory, {"data/train.txt": "first\n"})
    script = f"echo > data/started; cd data; {UNTIL_GO}; echo second > train.txt"
    job = project.queue("--link", "data", "sh", "-c", script)
    project.wait_file("data/started")
    project.daemon.kill9()
    if not ends_without_daemon:
        project.daemon.start()
    write(project.directory, {"data/go": ""})
    if ends_without_daemon:
        wait_for(lambda: (project.directory / "data/train.txt").read_text() == "second\n")
        project.daemon.start()
    assert codes_of(ended(project, job)[0]) == ["project_changed"]
    assert not list(project.daemon.data_dir.glob("sandboxes/*/linked.json"))


def test_tasks_on_two_nodes_are_told_apart(tmp_path):
    hosts = Hosts(tmp_path, 2, config=ONE_GPU.replace('uuid = "GPU-a"\n', ""))
    try:
        with closing(Project(hosts.start()[2], tmp_path / "project")) as project:
            # Each node has one GPU, and task 0 holds its own until task 1 has started on the other.
            script = (
                "touch out/on-$GPULAYER_INDEX; until test -e out/on-0 -a -e out/on-1; do sleep 0.05; done; "
                "mkdir -p out/$GPULAYER_INDEX; echo $GPULAYER_INDEX | tee out/model.pt > out/$GPULAYER_INDEX/n.txt"
            )
            grid = project.queue("--link", "out/", "--completions", "2", "--gpus", "1", "sh", "-c", script)
            status = ended(project, grid)[0]
            assert all(list(host.data_dir.glob("sandboxes/*/files.z")) for host in hosts.all)
            assert codes_of(status) == ["tasks_overwrite"]
            for task in "01":
                assert "may be from another task" in project.cli("job", "cp", f"{grid}.{task}:out/model.pt", "-")[2]
                assert project.cli("job", "cp", f"{grid}.{task}:out/{task}/n.txt", "-")[::2] == (0, "")
            write(project.directory, {"a.sh": "true"})
            waiting = [project.queue("--begin", "+1h", "--node", each, "sh", "a.sh") for each in ("n1", "n2")]
            write(project.directory, {"a.sh": "false"})
            for job in waiting:
                project.daemon.wait_job(job, lambda status: status["held_for"] == "code")
    finally:
        hosts.end()


@pytest.mark.root
def test_a_root_daemon_lists_and_follows_links_with_the_users_rights_alone():
    with open_directory() as directory:
        accounts = Accounts(directory / "accounts")
        alice = accounts.add("alice")
        daemon = Daemon(directory / "n1", command=accounts.command())
        closed = directory / "closed"
        write(closed, {"roots.txt": "not hers\n"})
        closed.chmod(0o700)
        project = alice.home / "project"
        write(project, {".gpulayerignore": "data\n", "data/train.txt": "first\n"})
        (project / "elsewhere").symlink_to(closed)
        for path in (project, *project.rglob("*")):
            os.lchown(path, alice.uid, alice.gid)
        try:
            token = UserOf(daemon.start(), "alice").token

            def as_alice(*arguments):
                switch = [*AS_ACCOUNT, f"--reuid={alice.uid}", f"--regid={alice.gid}"]
                env = {"GPULAYER_URL": daemon.url, "GPULAYER_TOKEN": token, "USER": "alice", "PATH": "/usr/bin:/bin"}
                command = [*switch, sys.executable, "-m", "gpulayer", *arguments]
                return subprocess.run(command, cwd=project, env=env, input="", capture_output=True, text=True)

            as_alice("run", "--detach", "--name", "later", "--begin", "+1h", "cat", "data/train.txt")
            sweep = "--name", "grid", "--link", "data", "--completions", "2", "--parallelism", "1"
            as_alice("run", "--detach", *sweep, "sh", "-c", "echo $GPULAYER_INDEX > data/train.txt")
            waited = as_alice("job", "wait", "grid").stderr
            assert "while it ran: data/train.txt" in waited
            assert "overwrite each other's files: data/train.txt" in waited
            daemon.wait_job("later", lambda status: status["held_for"] == "code")  # the sweep has replaced its input
            assert as_alice("job", "cp", "grid.1:data/train.txt", "-").stdout == "1\n"
            assert "has replaced it" in as_alice("job", "cp", "grid.0:data/train.txt", "-").stderr
            refused = as_alice("job", "cp", "grid.1:elsewhere/roots.txt", "-")
            assert (refused.stdout, "Permission denied" in refused.stderr) == ("", True), refused.stderr
        finally:
            daemon.end()
