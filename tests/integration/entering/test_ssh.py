"""Real ssh, scp and rsync reach a replica through `job ssh-config`, under its owner's account."""

import os
import shutil
import subprocess
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.accounts import Accounts, UserOf, open_directory
from tests.integration.daemon import GPULAYER, SECONDS_MAX, Daemon
from tests.integration.sshd import PATH, PRIVATE_RUN, provide_sshd
from tests.integration.terminals import Screen

pytestmark = pytest.mark.root

GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "A10"\nmemory = "24GiB"\nuuid = "GPU-a"\n'


@pytest.fixture(scope="module")
def site():
    if not all(map(shutil.which, ("ssh", "rsync"))):
        pytest.skip("needs ssh and rsync")
    with open_directory() as home:
        path, accounts = provide_sshd(home), Accounts(home / "accounts")
        for name in ("alice", "bob", "sshd"):
            accounts.add(name)
        command = accounts.command((*PRIVATE_RUN, *GPULAYER))
        daemon = Daemon(home / "node", command=command, config=GPU, env={"PATH": path})
        try:
            daemon.start()
            daemon.command = [*GPULAYER]
            alice = UserOf(daemon, "alice")
            job = alice.submit(["sleep", "600"], name="box", gpus=1, env={"GREETING": "it's\n$me"})
            work = Path(daemon.wait_replica(job, lambda replica: replica["pid"])["sandbox"], "work")
            yield SimpleNamespace(daemon=daemon, alice=alice, work=work)
        finally:
            daemon.end()


class Laptop:
    def __init__(self, home, site):
        self.home, self.config = home, home / ".ssh/config"
        self.env = site.daemon.env | {"HOME": str(home), "XDG_CONFIG_HOME": str(home / "my 100%")}
        self.env |= {"PATH": PATH, "GPULAYER_URL": site.alice.url, "GPULAYER_TOKEN": site.alice.token}

    def run(self, *command, code=0):
        options = {"capture_output": True, "text": True, "timeout": SECONDS_MAX, "input": ""}
        done = subprocess.run(command, env=self.env, cwd=self.home, **options)
        assert done.returncode == code, done.stderr
        return done

    def install(self, *job):
        self.run(*GPULAYER, "job", "ssh-config", "--install", *job)

    def ssh(self, *arguments, code=0):
        return self.run("ssh", "-F", self.config, *arguments, code=code)


@pytest.fixture
def laptop(site, tmp_path):
    return Laptop(tmp_path, site)


def test_ssh_rsync_and_scp_have_the_replicas_account_directory_and_environment(site, laptop):
    laptop.config.parent.mkdir()
    laptop.config.write_text("Host other\n  Port 2\n")
    laptop.install("box")
    laptop.install()
    assert laptop.config.read_text().split("\n")[1:] == ["Host other", "  Port 2", ""]
    done = laptop.ssh("box.gpulayer", 'echo $(id -un) $PWD $CUDA_VISIBLE_DEVICES "$GREETING"; exit 7', code=7)
    assert (done.stdout, done.stderr) == (f"alice {site.work} GPU-a it's\n$me\n", "")

    (laptop.home / "blob").write_bytes(content := os.urandom(5 * 2**20))
    laptop.run("rsync", "-e", f"ssh -F {laptop.config}", "blob", "box.gpulayer:")
    laptop.run("scp", "-F", laptop.config, "alice@box.0.gpulayer:blob", "back")
    assert (site.work / "blob").read_bytes() == (laptop.home / "back").read_bytes() == content


def test_another_user_and_another_login_name_are_refused(site, laptop):
    laptop.install()
    assert "ssh alice@box.gpulayer" in laptop.ssh("root@box.gpulayer", "true", code=255).stderr
    laptop.env["GPULAYER_TOKEN"] = UserOf(site.daemon, "bob").token
    assert "belongs to alice" in laptop.ssh("alice@box.gpulayer", "true", code=255).stderr


@pytest.mark.full
def test_ssh_opens_a_terminal_and_forwards_a_port(site, laptop):
    laptop.install("box")
    with closing(Screen(["ssh", "-F", laptop.config, "box.gpulayer"], laptop.env)) as screen:
        screen.expect("$ ")
        screen.type("stty size; echo $TERM $CUDA_VISIBLE_DEVICES; exit 3\n")
        screen.expect("30 100\r\nxterm GPU-a")
        assert screen.exit_code() == 3
    forward = ["ssh", "-F", laptop.config, "-W", site.daemon.url.removeprefix("http://"), "box.gpulayer"]
    with closing(Screen(forward, laptop.env)) as screen:
        screen.type("GET /v1/status HTTP/1.0\n\n")
        screen.expect("HTTP/1.1 4")


def test_a_job_of_root_is_reached_and_a_missing_sshd_is_named(site, laptop):
    laptop.env = {key: value for key, value in laptop.env.items() if key not in ("GPULAYER_URL", "GPULAYER_TOKEN")}
    laptop.env["GPULAYER_DATA_DIR"] = str(site.daemon.data_dir)
    for name, env in (("admin", {}), ("bare", {"PATH": PATH})):
        site.daemon.wait_replica(site.daemon.batch(["sleep", "600"], name=name, env=env), lambda each: each["pid"])
        laptop.install(name)
    assert laptop.ssh("admin.gpulayer", "id -un").stdout == "root\n"
    if not shutil.which("sshd", path=PATH):
        assert "install openssh-server" in laptop.ssh("bare.gpulayer", "true", code=255).stderr
