"""The whole notes and refusals that sbatch derives from a script, its resources and the submitting shell."""

from datetime import datetime
from types import SimpleNamespace

import pytest

from gpulayer.optional.slurm.cli import checks, mode, values
from gpulayer.optional.slurm.cli.begin import start_time
from gpulayer.optional.slurm.cli.calls import read_script
from gpulayer.optional.slurm.cli.exports import exported
from gpulayer.optional.slurm.cli.nodes import Node
from gpulayer.optional.slurm.cli.options import Given, merged, parse_arguments
from gpulayer.optional.slurm.cli.paths import notes_on_paths
from gpulayer.optional.slurm.cli.shape import fitted_shape, shape_notes
from tests.cli import transcripts

shown = transcripts.shown

HOST = "H=$(scontrol show hostnames); "


def reading_of(script):
    """Commands that are separated by `; ` get a line each."""
    return read_script("job.sh", script.replace("; ", "\n"), [], {}, {"lib.sh": "mpirun a"}.get)


def test_the_mode_of_a_script_names_the_line_that_decides_it(shown):
    for script in (
        "srun hostname",
        "srun hostname; train",
        "srun -n1 hostname",
        "srun env A=1 train; after",
        "srun -N1 train",
        "srun -N1 train &",
        "srun -n1 -w gpu2 train",
        "A=$(srun hostname); train",
        "A=$(srun -N1 hostname); train",
        "srun $0",
        "MASTER_PORT=$(shuf -n1 -i1-9); pip install a; srun train",
        "SEED=$(shuf -n1 -i1-9); pip install a; srun train $SEED; echo ok; rm a; echo done > log",
        HOST + "ssh $H train",
        HOST + "ssh $H nvidia-smi",
        HOST + "ssh backup train",
        "ssh $H train",
        "pdsh -w ^hosts train",
        "pdsh -w backup train",
        "prepare $SLURM_NODEID; srun train",
        "echo $SLURM_NODEID; LOG=$SLURM_NODEID srun train",
        "srun torchrun --rdzv-backend c10d --node-rank $SLURM_NODEID a.py",
        "if [ $SLURM_NODEID != 0 ]; then worker; fi; srun train",
        "srun train; pip install a",
        "cp data /tmp/data; srun train",
        "cp /tmp/data here; srun train",
        "tar xf /tmp/a.tar; srun train",
        "tar xf a.tar -C /dev/shm; srun train",
        "python -m venv ~/env; srun train",
        "cd /srv; mkdir /srv/out; srun train",
        "mkdir /tmp/a; srun train; report",
        "mkdir /tmp/a; srun train /tmp/a; report",
        "convert --out=/tmp/a; srun train /tmp/a",
        "convert --out=/tmp/a; srun train",
        "redis &; srun train localhost",
        "redis; srun train localhost",
    ):
        with shown.case(script):
            shown.lines(mode.choose(reading_of(script).calls, 2, None, is_shared=False).notes)
    with shown.case("a shared home directory"):
        shown.lines(mode.choose(reading_of("mkdir ~/a; srun train").calls, 2, None, is_shared=True).notes)
    for chosen in (mode.FIRST_NODE, mode.EVERY_NODE):
        with shown.case(f"--run-on {chosen}"):
            calls = reading_of(HOST + "pip install a; ssh $H train; report").calls
            shown.lines(mode.choose(calls, 2, chosen, is_shared=False).notes)
    assert shown.text == shown.snapshot


def test_a_line_that_cannot_work_is_refused_only_if_every_run_needs_it(shown):
    for script in (
        "sstat",
        "set -e; sstat",
        "set -e; sstat > log; sstat &; sstat || true",
        "sbcast a b",
        "test -f a && sbcast a b",
        "/usr/bin/squeue",
        "A=$(/usr/bin/squeue)",
        "/usr/bin/srun a",
        "sbatch next.sh",
        "srun --version",
        "srun --help",
        "srun --container-image=a b",
        "srun --mpi=pmix a",
        "srun --mpi=pmix -n1 a; srun --mpi=none a; srun --mpi=$M a; srun --mpi=pmix -N1 a",
        "srun --mpi=pmix -N1 --ntasks-per-node=2 a",
        "srun a : -n2 b",
        "srun -N3 a",
        "srun -N2-4 a",
        "module load openmpi; srun -n1 a; srun a; srun b",
        "module unload openmpi; module load compiler; srun a",
        "scontrol show job; scontrol requeue 1; scontrol $VERB; scontrol show $WHAT",
        "scontrol show partition; scontrol update JobId=1 Comment=a",
        "scontrol update JobId=1 TimeLimit=5",
        "mpirun --version; srun mpirun a",
        "test -f a && mpirun a",
        "test -f a && bash lib.sh",
        "deepspeed --launcher openmpi a.py",
    ):
        with shown.case(script):
            shown.lines(checks.check(reading_of(script), checks.Job("job.sh", 2, 2, has_image=True, is_shared=False)))
    assert shown.text == shown.snapshot


def test_each_part_of_the_directory_that_is_not_shipped_gets_one_note(shown):
    left_out = {"data/a": "data", "data/b": "data", "data": "data", "../x": "../x", "v/bin/activate": "v"}
    left_out["v/bin/python"] = "v"
    files = SimpleNamespace(exists=left_out.__contains__, left_out=left_out.get, is_environment="v".__eq__)
    for script, has_setup in (
        ("train --in=data/a data/b ../x", False),
        ("train data/*.csv", False),
        ("export P=/a:data/b", False),
        ("echo data/a; mkdir data; train data/a", False),
        ("v/bin/python a.py", False),
        (". v/bin/activate; . w/bin/activate", False),
        (". v/bin/activate", True),
        ("python -m venv w; . w/bin/activate; uv sync; . .venv/bin/activate", False),
    ):
        with shown.case(f"{script}, {has_setup=}"):
            shown.lines(notes_on_paths(reading_of(script).calls, files, has_setup=has_setup))
    assert shown.text == shown.snapshot


def test_totals_are_spread_over_the_fewest_nodes_that_hold_them(shown):
    nodes = [Node(f"gpu{number}", {}, 8, ["A100"] * 2) for number in range(3)]
    for line in (
        "-n8",
        "-n9",
        "-n99",
        "-n9 -a0-3",
        "-n9 -N1",
        "-n17 -N2-3",
        "-n2 -N3",
        "-G3",
        "-G a100:2 --gres=gpu:h100:2",
        "-G4 --gpus-per-node=2",
        "-n5 --ntasks-per-node=2",
        "-n5 --ntasks-per-node=2 -N2",
        "-w a,b,c -n2",
        "--ntasks-per-node=4097",
        "--gres=gpu:2 --ntasks-per-gpu=3 --mem-per-cpu=1G",
        "--gres=gpu:4 --gpus-per-task=2 --cpus-per-gpu=3 --mem-per-gpu=1G",
        "--gres=gpu:1 --gpus-per-task=2",
        "--gres=none --gpus-per-task=1 --ntasks-per-node=2 -c3",
        "--gres=gpu,gres/gpu:2 --mincpus=5 --mem=1025K",
        "--cpus-per-gpu=2",
    ):
        with shown.case(line):
            options = merged([], parse_arguments(line.split())[0])
            shape = fitted_shape(options, nodes)
            shown.remark(str(shape._replace(gpus=shape.gpus.number)))
            shown.lines(shape_notes(options, shape))
    assert shown.text == shown.snapshot


def test_the_job_gets_the_variables_that_it_reads_and_no_credentials(shown):
    environ = {"PATH": "/bin", "DATA": "/data", "OTHER": "/o", "DRIVE": "C:\\a", "LEVEL": "1", "HOME": "/home/ann"}
    environ |= {"f%%": "() {}", "HF_TOKEN": "x", "MY_SESSION": "x", "A_SESSION": "x", "INDEX": "https://a:b@c/"}
    script = "train $DATA ${DRIVE} $A_SESSION"
    cases = [
        (None, {}),
        (None, {"wants_all": True}),
        (None, {"wants_all": True, "is_linux": False}),
        ("all,LEVEL=2", {"secrets": ["HF_TOKEN"]}),
        ("LEVEL,UNSET,A='1,2'", {}),
        ("NONE", {}),
        ("A=1,2", {}),
    ]
    for value, options in cases:
        with shown.case(f"--export={value} {options}"):
            given = value and Given("export", value, "")
            passed, notes = exported(given, script, environ, **{"secrets": (), "wants_all": False} | options)
            shown.returns(passed)
            shown.lines(notes)
    assert shown.text == shown.snapshot


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("now", None),
        ("today", None),
        ("today 13:00", None),
        ("now+90", datetime(2030, 1, 10, 14, 1, 30)),
        ("14:00", datetime(2030, 1, 11, 14)),
        ("14:00:01", datetime(2030, 1, 10, 14, 0, 1)),
        ("12am", datetime(2030, 1, 11)),
        ("3:30 PM tomorrow", datetime(2030, 1, 11, 15, 30)),
        ("teatime", datetime(2030, 1, 10, 16)),
        ("01/09", datetime(2031, 1, 9)),
        ("01/11", datetime(2030, 1, 11)),
        ("01/09/30", None),
        ("010932", datetime(2032, 1, 9)),
    ],
)
def test_a_time_without_a_date_or_year_is_its_next_occurrence(text, expected):
    assert start_time(Given("begin", text, ""), datetime(2030, 1, 10, 14)) == expected


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("2", 120), ("2:03", 123), ("1:02:03", 3723), ("1-2", 93600), ("0-1:02", 3720), ("infinite", 0)],
)
def test_the_unit_of_a_time_limit_depends_on_its_form(text, seconds):
    assert values.time_seconds(Given("time", text, "")) == seconds
