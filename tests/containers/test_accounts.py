"""A daemon that is not root, and a podman that has no init program."""

import os
import pwd
import shutil
import signal
import subprocess

import pytest

from tests.containers.engines import SERVE, get, require
from tests.integration.daemon import GPULAYER, is_alive, read, wait_for

pytestmark = pytest.mark.full


def unprivileged_node(site, kind):
    """Start a daemon as `nobody`, with rootless podman or with access to Docker's socket."""
    require("setpriv")
    user = pwd.getpwnam("nobody")
    as_user = ("setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups")
    if subprocess.run([*as_user, *GPULAYER, "--version"], capture_output=True, cwd="/").returncode:
        pytest.skip("another user cannot read this checkout")
    site.home.chmod(0o777)
    engine = site.engine(kind, as_user=as_user if kind == "podman" else ())
    if kind == "docker":  # the client may be in a cache that only root can enter
        client = shutil.which("docker")
        engine.path.write_text(
            engine.path.read_text().replace(f"exec {client}", f"exec {shutil.copy(client, site.home)}")
        )
    for path in (engine.home, *engine.home.glob("api.sock"), *engine.home.glob("calls")):
        os.chown(path, user.pw_uid, user.pw_gid)
    env = {"HOME": str(engine.home), "USER": "nobody"}
    return site.node(engine, env=env, command=(*as_user, *GPULAYER), owner=user), user.pw_uid


@pytest.mark.parametrize("kind", ["podman", "docker"])
def test_the_container_of_an_unprivileged_daemon_runs_as_its_user(site, publish, kind):
    daemon, uid = unprivileged_node(site, kind)
    daemon.client().set_secret("S", "c")
    image = publish("user:1", "USER 1234")
    job = daemon.submit(SERVE, image=image, env={"A": "b"}, secrets=["S"], setup="echo $A$S >made")
    (endpoint,) = daemon.wait_ready(job)
    replica = daemon.replica(job)
    made = f"{replica['sandbox']}/work/made"
    assert (get(endpoint), read(made), os.stat(made).st_uid) == ("1", b"bc\n", uid)
    assert daemon.cli("job", "exec", job, "--", "cat", "made").stdout == "bc\n"
    assert daemon.differences() == []
    daemon.cancel(job)
    assert daemon.wait_ended(job)["replicas"][0]["last_exit"]["signal"] == signal.SIGTERM
    assert (is_alive(replica["pid"]), daemon.engine.containers()) == (False, [])


def test_without_an_init_program_a_stop_does_not_wait_for_a_signal_that_pid_1_drops(site, image):
    hide = 'mount --bind /dev/null /usr/bin/catatonit; exec "$@"'
    command = ("unshare", "--mount", "sh", "-c", hide, "sh", *GPULAYER)
    daemon = site.node(command=command, env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"})
    for line, number in (("exec sleep 1000", signal.SIGKILL), ("trap 'exit 0' TERM; while :; do sleep 1; done", None)):
        job = daemon.batch(["sh", "-c", f"echo $$; {line}"], image=image, stop_grace_seconds=3600)
        wait_for(lambda job=job: daemon.replica(job)["pid"] and daemon.output(job) == ["1"])
        daemon.cancel(job)
        assert daemon.wait_ended(job)["replicas"][0]["last_exit"]["signal"] == number
