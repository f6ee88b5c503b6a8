"""Snakemake's Slurm executor, unchanged, and the commands that it calls."""

import os

import pytest

from tests.optional.slurm.project import Project

SNAKEFILE = """
rule score:
    input: "model"
    output: "score"
    shell: "cp {input} {output}; echo gpus=$CUDA_VISIBLE_DEVICES >> {output}"

rule train:
    output: "model"
    resources: gpu=1, runtime=10
    shell: "echo gpus=$CUDA_VISIBLE_DEVICES > {output}"

rule broken:
    resources: slurm_account="lab", slurm_partition="long", gres="gpu:2"
    shell: "exit 3"
"""


def test_the_commands_that_snakemake_calls(project: Project) -> None:
    (project.directory / "job.sh").write_text("""#!/bin/bash -e
sinfo -h -o '%D %G'
srun -V
unset ${!SLURM_*}
: | srun -n1 --cpu-bind=q --gpus=1 -o %x.txt printenv SLURM_JOB_NAME
""")
    done = project.with_commands().shell("""set -e
sbatch --version
sinfo -o %P
sacctmgr -n -s list user someone format=account%256
sbatch --quiet --wait --job-name flow --output log -p gpulayer --gpus=1 job.sh
cat log flow.txt
sacct -X --parsable2 --clusters all --noheader --format=State --endtime now --name flow
scancel --clusters=all --name flow
scancel --clusters=other --name flow || echo refused
""")
    version = "slurm-gpulayer 22.05.0"
    expected = [version, "PARTITION", "gpulayer*", "2 gpu:2", version, "flow", "COMPLETED", "refused"]
    assert done.stdout.splitlines() == expected, done.stderr


@pytest.mark.full
def test_sinfo_groups_the_nodes_by_state(project: Project) -> None:
    first, second = project.with_commands().shell("sinfo -hN -o %N").stdout.split()
    done = project.shell(f"gpulayer node drain {first} >&2; sinfo -h; gpulayer node uncordon {first} >&2")
    assert [line.split()[-2:] for line in done.stdout.splitlines()] == [["drain", first], ["idle", second]], done.stderr
    assert done.returncode == 0, done.stderr
    assert project.shell("sinfo -h -o '%c %m %T'").stdout.startswith("8 ")


@pytest.mark.full
def test_snakemake_runs_a_gpu_rule_and_notices_a_failure(project: Project) -> None:
    if not os.access(program := os.environ.get("GPULAYER_TEST_SNAKEMAKE", ""), os.X_OK):
        pytest.skip("Snakemake is not installed; `.ci/run full programs` installs it")
    (project.directory / "Snakefile").write_text(SNAKEFILE)
    line = f"timeout 240 {program} --executor slurm --jobs 2 --slurm-init-seconds-before-status-checks 2"
    done = project.with_commands().shell(line)
    assert done.returncode == 0, done.stderr
    trained, scored = (project.directory / "score").read_text().split()
    assert trained != "gpus=" == scored
    done = project.shell(f"{line} broken")
    assert done.returncode == 1
    assert "'FAILED'" in done.stderr, done.stderr
