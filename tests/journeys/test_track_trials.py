"""The guide to tracking trials, with the real TensorBoard, and the real wandb in its offline mode."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.gateway.harness import request
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import Daemon, wait_for
from tests.integration.run.repository import GIT, git
from tests.journeys.walk import DOCS, FREE_PORTS, Walk, blocks_of, environment_of, script_of

pytestmark = pytest.mark.full
NO_TRAFFIC = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_BASE_URL": "http://127.0.0.1:9"}


def test_the_guide_can_be_followed(tmp_path):
    if not (wandb := shutil.which("wandb")) or not (tensorboard := shutil.which("tensorboard")):
        pytest.skip("needs tensorboard and wandb; `.ci/run full` installs them")
    daemon = Daemon(tmp_path, config=TWO_GPUS)
    blocks = blocks_of(DOCS / "guides/track-trials.md")
    blocks[0].code += f"git init -q; {' '.join(GIT)} commit -q --allow-empty -m Start\n"
    with Walk(tmp_path, daemon) as walk:
        environment = environment_of(daemon, walk.home) | FREE_PORTS | NO_TRAFFIC
        walk.run(script_of(blocks).replace("python3", str(Path(wandb).with_name("python3"))), environment)
        walk.check(blocks)
    assert ("resuming at step 100" in walk.output, "warning:" in walk.output) == (True, False), walk.output

    project = walk.home / "trials"
    [record] = project.glob(".gpulayer/runs/tracked-*/wandb/offline-run-*/*.wandb")
    assert git(project, "rev-parse", "HEAD").encode() in record.read_bytes()
    assert next(project.glob(".gpulayer/runs/first-*/out/step")).read_text() == "100"

    command = [tensorboard, "--logdir", walk.home / "curves", "--host", "127.0.0.1", "--port", "0"]
    with open(tmp_path / "board", "w") as log, subprocess.Popen(command, stderr=log) as board:
        try:
            port = int(wait_for(lambda: re.search(r"http://127.0.0.1:(\d+)", (tmp_path / "board").read_text()))[1])
            wait_for(lambda: len(request(port, "GET", "/data/runs").json) == 2)
        finally:
            board.terminate()
