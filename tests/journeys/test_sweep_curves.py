"""The recipe shows the growing curves of a running sweep in real TensorBoard."""

import os
import re
import shlex
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from tests.gateway.harness import request
from tests.integration.conftest import make_daemon  # noqa: F401
from tests.integration.daemon import wait_for

pytestmark = pytest.mark.full
PAGE = (Path(__file__).parents[2] / "docs/reference/recipes.md").read_text()
TRAIN = """
import time
from tensorboard.summary import Writer
writer = Writer("runs")
for step in range(10_000):
    writer.add_scalar("loss", 1 / (step + 1), step)
    writer.flush()
    print(step)
    time.sleep(0.05)
"""


def test_curves_of_running_and_cancelled_tasks(make_daemon, tmp_path):  # noqa: F811
    if not (program := shutil.which("tensorboard")):
        pytest.skip("tensorboard is not installed; `.ci/run full` installs it")
    daemon = make_daemon().start()
    python = str(Path(program).with_name("python3"))
    (daemon.batch([python, "-c", TRAIN], name="sweep", completions=4, parallelism=2))
    wait_for(lambda: "5" in daemon.cli("job", "logs", "sweep.0").stdout.split())
    daemon.call("POST", "/v1/jobs/sweep/stop", {"replica": 0})
    recipe = re.search(r"### Curves of a running sweep.*?```sh\n(.*?)```", PAGE, re.DOTALL)[1]
    recipe = recipe.replace("sleep 30", "sleep 1").replace("tensorboard", f"{program} --host 127.0.0.1 --port 0")
    script = f'exec 2>>log\ngpulayer() {{ {shlex.join(daemon.command)} "$@"; }}\n{recipe}'
    (log := tmp_path / "log").touch()
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
    with subprocess.Popen(["sh", "-c", script], env=env, cwd=tmp_path, start_new_session=True) as shell:
        try:
            port = int(wait_for(lambda: re.search(r"http://127.0.0.1:(\d+)", log.read_text()))[1])

            def last_step(task):
                response = request(port, "GET", f"/data/plugin/scalars/scalars?tag=loss&run={task}")
                return response.json[-1][1] if response.status == 200 else 0

            wait_for(lambda: all(map(last_step, range(3))))
            seen = last_step(1)
            wait_for(lambda: last_step(1) > seen)
        finally:
            os.killpg(shell.pid, signal.SIGKILL)
