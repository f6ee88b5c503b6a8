"""Test the translation of #SBATCH lines, without a daemon."""

from __future__ import annotations

import shlex
from typing import Any

import pytest

from gpulayer.cli.job_options import request_from_keys
from gpulayer.cli.sbatch.options import merged, parse_arguments, parse_directives, submit_keys
from gpulayer.cli.sbatch.translation import Script, Translation, translate
from gpulayer.model.errors import InvalidRequest


def translated(directives: str, typed: str = "", body: str = "true", **environ: str) -> Translation:
    text = "\n".join(["#!/bin/bash", *(f"#SBATCH {line}" for line in directives.split("; ")), body])
    given, _ = parse_arguments(shlex.split(typed))
    found, notes = parse_directives(text, "job.sh")
    keys, more = translate(merged(found, given), Script("job.sh", text, (), "job.sh"), submit_keys(given), environ)
    request_from_keys(keys | {"env": [each for each in keys["env"] if "=" in each]})
    return Translation(keys, notes + more)


@pytest.mark.parametrize(
    ("directives", "expected"),
    [
        ("--gres=gpu", {"gpus": "1", "gpu_model": None, "cpus": "1", "name": "job"}),
        ("--gres=gpu:a100:2", {"gpus": "2", "gpu_model": ["*a100*"]}),
        ("--gres=gpu:rtx3090", {"gpus": "1", "gpu_model": ["*rtx*3090*"]}),
        ("--gres gpu:3090:2", {"gpus": "2", "gpu_model": ["*3090*"]}),
        ("-N2 -G h100:8", {"nodes": 2, "gpus": "4", "gpu_model": ["*h100*"]}),
        ("--nodes=2-4; --ntasks=8; --gpus-per-task=1; -c 6", {"nodes": 2, "gpus": "4", "cpus": "24"}),
        ("--ntasks=8 --tasks-per-node=4", {"nodes": 2, "cpus": "4"}),
        ("--gpus-per-node=2; --cpus-per-gpu=3; --mem-per-gpu=1G", {"cpus": "6", "memory": "2048MiB"}),
        ("-n 2 -c 3 --mem-per-cpu=100   # six CPUs", {"memory": "600MiB", "nodes": None}),
        ("--mem=16GB; --tmp=1T", {"memory": "16384MiB", "disk": "1048576MiB"}),
        ("--mem=0", {"memory": None}),
        ("--time=90", {"timeout": "5400s"}),
        ("--time=1:30", {"timeout": "90s"}),
        ("-t 01:00:30", {"timeout": "3630s"}),
        ("--time=1-2", {"timeout": "93600s"}),
        ("--time=1-2:30", {"timeout": "95400s"}),
        ("--time=0-00:00:05", {"timeout": "5s"}),
        ("--time=UNLIMITED", {"timeout": None}),
        ("--array=0-99%4", {"completions": 100, "indices": None, "parallelism": 4}),
        ("-a 1,5-25:10", {"indices": "1,5-25:10", "parallelism": None}),
        ("--dependency=afterok:a:b,afterany:c", {"after": ["a", "b"], "after_any": ["c"]}),
        ('--job="My Run_3"', {"name": "my-run-3"}),
        ("--requeue", {"retry_max_attempts": 10, "retries": None}),
        ("--requeue; --no-requeue", {"retry_max_attempts": None}),
        ("--chdir=/srv/app; -w gpu1", {"workdir": "/srv/app", "bundle": None, "node": "gpu1"}),
    ],
)
def test_directives_become_options_of_submit(directives: str, expected: dict[str, Any]) -> None:
    keys = translated(directives).keys
    assert {key: keys.get(key) for key in expected} == expected


@pytest.mark.parametrize(
    ("directives", "named"),
    [
        *((f"--{each}", each.partition("=")[0]) for each in ("constraint=a100", "begin=now+1hour", "exclusive")),
        *((f"--{each}", each.partition("=")[0]) for each in ("gres=gpu:1,nvme:9", "time=1h", "mem=1.5G", "nodes=0")),
        *((f"--{each}", each.partition("=")[0]) for each in ("array=5-1", "array=0-3%", "signal=KILL", "gpu=1")),
        *((f"--dependency={each}", "dependency") for each in ("singleton", "afternotok:a", "afterok:", "afterok:a?b")),
        ("-N 2 -n 3", "ntasks"),
        ("-N 2 --array=1-2", "array"),
        ("--gres=gpu:2 --gpus=4", "gpus"),
        ("--time=1 --signal=USR1@90", "signal"),
        ("--mem-per-gpu=1G", "mem-per-gpu"),
        ("--url=http://127.0.0.1:1", "url"),
        ("–gres=gpu:1", "–gres"),
        ("--time = 5", "'5'"),
        ("hetjob", "heterogeneous"),
        ("--job-name='open", "quote"),
    ],
)
def test_a_bad_or_unsupported_directive_is_refused_by_name_and_line(directives: str, named: str) -> None:
    with pytest.raises(InvalidRequest) as refusal:
        translated(directives)
    assert refusal.value.message.startswith("job.sh, line 2: ")
    assert named in refusal.value.message


def test_the_command_line_overrides_the_script() -> None:
    keys = translated("--gres=gpu:4; --mem=1G; -t 5; -C x", "-G 1 --mem-per-cpu=7 -t 6 --ignore constraint").keys
    assert (keys["gpus"], keys["memory"], keys["timeout"]) == ("1", "7MiB", "360s")


def test_directives_end_at_the_first_command() -> None:
    keys, notes = translated("-A lab; --mail-type=END", body="\n# text\n##SBATCH -N 9\ntrue\n#SBATCH --gpus=1")
    assert not {"gpus", "nodes"} & keys.keys()
    assert "line 8" in notes[0]
    assert "--account, --mail-type" in notes[1]


def test_the_job_gets_the_variables_that_it_reads_but_no_credential() -> None:
    shell = {"PATH": "/bin", "LR": "1", "OTHER": "2", "HF_TOKEN": "x", "DB": "pg://u:p@h", "HOME": "/h"}

    def passed(export: str) -> list[str]:
        env = translated(export, body="echo $LR ${DB} $HOME", **shell).keys["env"]
        return [each for each in env if not each.startswith("SLURM_")]

    assert passed("") == ["LR", "PATH"]
    assert passed("--export=NONE") == []
    assert passed("--export=OTHER,UNSET,A=b") == ["OTHER", "A=b"]
    assert passed("--export=ALL,LR=2") == ["PATH", "LR=2"]


def test_a_dependency_notes_that_the_jobs_share_no_files() -> None:
    assert "does not see the files" in translated("-d afterok:prepare").notes[0]
    assert "does not see the files" not in "".join(translated("-d afterok:prepare; -D /shared").notes)
