"""A job on one node can do without the variables from which programs conclude that torchrun has started them."""

import sys

import pytest

pytestmark = pytest.mark.shared_daemon

SHOW = ("sh", "-c", "echo ${MASTER_ADDR-none} ${MASTER_PORT-none} ${NODE_RANK-none} ${NNODES-none} $PET_NNODES")
WITHOUT = b"none none none none 1\n"
# The message is that of DINOv2's set-up.
STRICT = """
import os
if found := [name for name in ("MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE") if name in os.environ]:
    raise RuntimeError("Partially set environment: " + ", ".join(found))
"""


def test_the_hint_of_a_program_that_rejects_the_variables_makes_it_work(project):
    code, _, _ = project.run("--name", "strict", "--gpus", "1", sys.executable, "-c", STRICT)
    assert code == 1
    assert b"--torchrun-variables pet" in project.cli("job", "status", "strict")[1]
    assert project.run("--torchrun-variables", "pet", "--gpus", "1", sys.executable, "-c", STRICT)[0] == 0


def test_a_project_declares_it_and_a_job_overrides_that(project):
    swift = project.directory / "swift"
    swift.write_text("#!/bin/sh\n")
    swift.chmod(0o755)
    assert "--torchrun-variables pet" in project.run("--gpus", "2", "--dry-run", "./swift", "sft")[2]

    settings = project.directory / "pyproject.toml"
    settings.write_text('[tool.gpulayer]\ntorchrun-variables = "pet"\n')
    assert "ms-swift" not in project.run("--gpus", "2", "--dry-run", "./swift", "sft")[2]
    assert project.run("--gpus", "1", *SHOW)[1] == WITHOUT
    assert project.run("--gpus", "1", "--torchrun-variables", "all", *SHOW)[1].endswith(b" 0 1 1\n")
    assert project.cli("submit", "--gpus", "1", "--bundle", ".", *SHOW)[1] == WITHOUT
    assert project.cli("submit", "--gpus", "1", "--torchrun-variables", "all", *SHOW)[1].endswith(b" 0 1 1\n")

    settings.write_text("[tool.gpulayer]\ntorchrun-variables = false\n")
    code, _, errors = project.run("--gpus", "1", *SHOW)
    assert (code, 'torchrun-variables must be "all" or "pet"' in errors) == (125, True)
