"""An ordinary account can remove all that its daemon has written, although weights are read-only for jobs."""

import subprocess
from pathlib import Path

import pytest

from tests.house.sources import ROOT
from tests.integration.daemon import GPULAYER, is_alive, wait_for
from tests.integration.programs import serve
from tests.integration.unprivileged import UNPRIVILEGED
from tests.journeys.walk import blocks_of

CANNOT_WRITE = 'cd "$GPULAYER_WEIGHTS" && cat part/a && ! touch new && ! rm -f part/a'


@pytest.fixture
def own(make_daemon):
    """An account's daemon, which has not started yet."""
    daemon = make_daemon(command=[*UNPRIVILEGED, *GPULAYER])
    (daemon.home / "set/part").mkdir(parents=True)
    (daemon.home / "set/part/a").write_text("a")
    return daemon


def submit(daemon, script, *options):
    done = daemon.cli("submit", "--weights", "./set", *options, "--", "sh", "-c", script)
    assert done.returncode == 0, done.stderr


def remove(path):
    subprocess.run([*UNPRIVILEGED, "rm", "-rf", path], check=True, timeout=60)


def test_the_manuals_commands_leave_no_process_and_no_file(own, tmp_path):
    home = tmp_path / "h"
    own.place(home / ".local/state/gpulayer")
    submit(own.start(), "mkdir -p cache/module && chmod 555 cache")
    own.wait_ready(own.submit(serve(), name="web", expose=True))
    processes = {own.replica("web")["pid"], *own.shims_on_host(), *wait_for(own.gateway_workers)}

    blocks = blocks_of(ROOT / "docs/operate/install.md")
    (script,) = (block.code for block in blocks if "rm -rf ~/.local/state/gpulayer" in block.code)
    env = {"HOME": str(home), "PATH": f"{Path(GPULAYER[0]).parent}:/usr/bin:/bin"}
    subprocess.run([*UNPRIVILEGED, "sh", "-ec", script], env=env, check=True, timeout=120)
    wait_for(lambda: not own.is_running and not any(map(is_alive, processes)))
    assert list(home.rglob("*gpulayer*")) == []
    assert "replicas_left_running=0" in own.log_tail()


def test_the_directory_of_a_stopped_daemon_is_removable_and_its_next_job_cannot_write(own):
    for _ in range(2):
        submit(own.start(), CANNOT_WRITE)
        wait_for(lambda: not own.shims_on_host())
        assert own.stop() == 0
    remove(own.data_dir)


@pytest.mark.full
def test_weights_stay_read_only_for_a_job_that_outlives_its_daemon(own):
    submit(own.start(), "echo started; exec sleep 600", "--detach", "--name", "train")
    wait_for(lambda: own.replica("train")["pid"])
    assert own.stop() == 0
    assert {path.stat().st_mode & 0o777 for path in own.data_dir.glob("weights/sets/*/**/")} == {0o555}


@pytest.mark.full
def test_the_weights_of_a_run_without_a_daemon_are_removable(own):
    own.env["GPULAYER_CONFIG"] = str(own.config_path)
    for _ in range(2):
        submit(own, CANNOT_WRITE, "--target", "local")
    remove(own.data_dir)
