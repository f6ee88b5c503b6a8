"""A Slurm script whose ranks are containers."""

import subprocess

import pytest

from tests.containers.python_image import python_files
from tests.integration.daemon import wait_for
from tests.optional.slurm.project import lines

pytestmark = pytest.mark.full
MODULES = "array, base64, fcntl, http.client, json, queue, resource, runpy, shlex, subprocess, tempfile, typing, zlib"
SCRIPT = """#!/bin/sh
#SBATCH --nodes=2
echo prepared > file
srun sh -c 'cat file /www/index.html > part-$SLURM_PROCID'
cat part-1; echo
srun sh -c 'trap "echo saved; exit 0" TERM; echo ready; sleep 300 & wait'
"""


@pytest.mark.parametrize("changes", [(), ("USER 1234",)])
def test_steps_run_in_the_container_of_each_rank(site, publish, tmp_path, changes):
    first = site.node()
    site.node(name="n2", join=first)
    image = publish(f"python:{len(changes)}", *changes, files=python_files(f"__future__, annotationlib, {MODULES}"))
    (tmp_path / "job.sh").write_text(SCRIPT)
    command = [*first.command, "sbatch", "--parsable", "--image", image, "job.sh"]
    env = first.env | {"GPULAYER_DATA_DIR": str(first.data_dir)}
    job = first.client().job(subprocess.check_output(command, cwd=tmp_path, env=env, text=True).strip())
    wait_for(lambda: lines(job).count("ready") == 2 or job.status()["state"] == "failed", what=job.status)
    assert lines(job) == ["prepared", "1", "ready", "ready"], "\n".join(lines(job))
    job.cancel(wait=60)
    assert lines(job, 0).count("saved") == 2
