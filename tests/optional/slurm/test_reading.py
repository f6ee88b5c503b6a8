"""Test what the submit concludes from a script's commands: refusals, notes and the mode."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.model.errors import InvalidRequest
from gpulayer.optional.slurm.cli.calls import read_script
from tests.optional.slurm.translating import translated

BAD = "srun --container-image=x python train.py"


def write(directory: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory


@pytest.mark.parametrize(
    "body",
    [
        'srun a \\\n  \'b c\' "d\\"e" f\\ g # srun h',
        'A=\'-n 2\'; B=(-l "x y"); B+=(z); srun $A "${B[@]}" "$A" pre$A${A}post',
        'E=; srun $E "$E" ${E:-d} "${U:-x y}"',
        "cat >/dev/null <<-'E'\n\tsrun no\n\tE\nsrun yes",
        "cat >/dev/null <<E\nit's $(srun inner)\nE\nsrun 2>&1 >/dev/null after",
        'f() { srun "$2" "$@"; }\nfunction g { f a "b c"; }\ng',
        'x=`srun a`; y="$(srun "b)" | cat)"; z=$(( (1 << 2) + 1 )); cat <(srun c)',
        "case a in (b|a) srun one;; esac; [[ a < b && ( -n x ) ]] && srun two",
        "for ((i = 0; i < 1; i++)); do time srun a; done; while ! srun b; do :; done",
        "C='srun a'; eval \"$C b\"; bash -ec 'srun \"$1\"' sh c; env -u X Y=1 timeout 5m srun d",
        "echo srun a#b '$(srun no)' \\`srun\\`; command -v srun; (srun a; { srun b; }) & wait",
    ],
)
def test_the_steps_that_are_read_are_those_that_bash_runs(body: str, tmp_path: Path) -> None:
    write(tmp_path, {"srun": f"#!/bin/sh\nprintf '%s|' \"$@\" >>{tmp_path}/log; echo >>{tmp_path}/log\n"})
    (tmp_path / "srun").chmod(0o755)
    subprocess.run(["bash", "-c", body], env={"PATH": f"{tmp_path}:{os.defpath}"}, check=True, capture_output=True)
    calls, unread = read_script("job.sh", body, (), {}, lambda _: None)
    steps = ["|".join((*call.words[1:], "")) for call in calls if call.program == "srun"]
    assert (steps, unread) == ((tmp_path / "log").read_text().splitlines(), [])


@pytest.mark.parametrize(
    ("body", "line"),
    [
        (f"echo\n{BAD}", 4),
        ("srun -l \\\n --multi-prog x.conf", 3),
        ('ARGS="-l --container-image $IMAGE"\nsrun $ARGS python', 4),
        ('declare -a ARGS=(\n  --container-image "$IMAGE"\n)\nsrun -l "${ARGS[@]}" python', 6),
        (f"train() {{\n  {BAD}\n}}\ntrain", 4),
        (f"for seed in 1 2; do {BAD}; done", 3),
        (f"cd x || exit\n{BAD} || exit 1", 4),
        (f"test -d x || exit 1\n{BAD} && echo done", 4),
        ("if true; then LR=1; fi\nsrun --multi-prog x $LR", 4),
        (f"f() {{ true && return; }}; f; {BAD}", 3),
        ("srun --mpi=pmix python", 3),
        ("srun -N3 python", 3),
        ("srun -n1 a : -n1 b", 3),
        ("/usr/bin/srun python", 3),
        ("if true; then mpirun python; fi", 3),
        ("deepspeed --launcher openmpi train.py", 3),
        ("salloc -N1", 3),
        ("sbcast a /tmp/a", 3),
        ("scontrol update JobId=$SLURM_JOB_ID TimeLimit=5", 3),
        ("set -euo pipefail\nsstat", 4),
    ],
)
def test_a_line_that_cannot_work_is_refused_with_its_number(body: str, line: int) -> None:
    with pytest.raises(InvalidRequest, match=f"^job.sh, line {line}: "):
        translated("-N2", body=body)


def test_sbatch_is_refused_only_in_an_image() -> None:
    translated("", body="sbatch next.sh")
    with pytest.raises(InvalidRequest, match="line 3"):
        translated("", "--image python", body="sbatch next.sh")


@pytest.mark.parametrize(
    "body",
    [
        f'if [ -n "$IMAGE" ]; then {BAD}; fi',
        f"case $1 in image) {BAD};; esac",
        f"unused() {{ {BAD}; }}",
        f"{BAD} || python train.py",
        f"python train.py; exit 0; {BAD}",
        f"[ -e done ] && exit; {BAD}",
        '[ "$1" ] && ARGS=--multi-prog; srun $ARGS python',
        "srun ${ARGS:---multi-prog} python",
        "command -v sbcast && sbcast a b",
        "trap 'scontrol hold $SLURM_JOB_ID' USR1",
        "sstat",
        "scontrol show node",
        "scontrol update JobId=$SLURM_JOB_ID JobName=x",
        "set -e; echo $(sstat)",
        "module load OpenMPI/5.0; srun -n4 ./solver",
        "echo 'open",
    ],
)
def test_a_line_that_the_job_may_not_need_gets_a_note(body: str) -> None:
    assert translated("", body=body).notes[0].startswith("job.sh, line 3")


def test_the_note_names_what_scontrol_cannot_show() -> None:
    assert "gpulayer has no scontrol show node" in translated("", body="scontrol show node gpu1").notes[0]


@pytest.mark.parametrize(
    "body",
    [
        'srun -n $N --time="$T" -c$C --gpu-bind=$B --mpi=$M $MORE python',
        "srun --$OPTION x python",
        "srun --time=5 --gres-flags=enforce-binding --gpu-bind=closest --no-kill --export=NONE python",
        "srun -n1 --mpi=pmix python",
        f"# {BAD}\necho '{BAD}'; which mpirun salloc; cat <<E\n{BAD}\nE",
        "scontrol -d show job $SLURM_JOB_ID; scontrol requeue $SLURM_JOB_ID; scontrol show hostnames",
        "srun() { python; }; srun --multi-prog",
        "srun --unbuffered --output /x/%j_%t_log.out --error /x/%j_%t_log.err /bin/python -m submitit.core._submit",
    ],
)
def test_a_line_that_can_work_passes_without_a_note(body: str) -> None:
    assert not [note for note in translated("-N2", body=body).notes if note.startswith("job.sh")]


def mode_of(body: str, typed: str = "", directory: Path = Path("/nonexistent")) -> str:
    env = translated("-N2", typed, body, directory=directory).keys["env"]
    return dict(each.split("=", 1) for each in env)["GL_SBATCH_MODE"]


@pytest.mark.parametrize(
    "body",
    [
        "srun python train.py",
        "echo start; srun -l hostname",
        'echo $SLURM_NODEID; [ "$SLURM_NODEID" = 0 ] && python prepare.py; srun python train.py',
        "srun bash -c 'torchrun --node_rank $SLURM_NODEID train.py'",
        'srun bash -c "pip install x; torchrun --node_rank \\$SLURM_NODEID train.py"',
        "srun torchrun --rdzv_backend c10d --node_rank $SLURM_NODEID train.py",
        "export NODE_RANK=$SLURM_NODEID ERROR_FILE=error-$SLURM_NODEID.json; srun python train.py",
        "if true; then RUN=srun; else RUN=; fi; $RUN python train.py",
        "for i in 1 2; do srun -N1 -n1 python train.py & done; wait",
        "seq 9 | parallel 'srun -N1 -n1 python train.py {}'",
        "retry 3 srun python train.py",
        "mkdir -p logs; cp /tmp/x .; srun python train.py; cp out /tmp",
        "srun python train.py; torchrun --standalone evaluate.py",
        "tar xf /data/set.tar; srun python train.py",
        "cd /shared/project; mkdir -p /shared/runs; srun python train.py",
        "srun hostname > hosts; python driver.py",
        "deepspeed --launcher SLURM --hostfile hosts train.py",
        "deepspeed --hostfile hosts train.py",
        "pdsh -w $SLURM_JOB_NODELIST python train.py",
        "for node in $(scontrol show hostnames); do ssh -o BatchMode=yes $node python train.py & done; wait",
        # These also have a sign of the other mode.
        "pip install ray; srun -N1 -w $b ray start --block & python driver.py",
        "srun -N1 -w $b torchrun --node_rank 1 train.py & torchrun --node_rank 0 train.py",
        "pip install x; export MASTER_PORT=$(shuf -i 2000-9000 -n1); srun python train.py",
        '[ "$1" ] || exec srun bash "$0" task; torchrun --node_rank $SLURM_NODEID train.py',
    ],
)
def test_a_script_that_directs_the_nodes_runs_on_the_first(body: str) -> None:
    assert mode_of(body) == "first-node"


@pytest.mark.parametrize(
    "body",
    [
        "python train.py # srun",
        "srun -N1 -n1 python prepare.py; python train.py",
        "srun nvidia-smi; ip=$(srun -N1 -n1 -w $head hostname -i); python train.py",
        "unused() { srun python; }; python train.py",
        "ssh $STORAGE mkdir runs; python train.py",
        "head=$(scontrol show hostnames | head -1); ip=$(ssh $head hostname -I); python train.py",
        "scontrol show hostnames; ssh -fN -R 80:localhost:80 $LOGIN; ssh storage mkdir runs; python train.py",
        "srun torchrun --node_rank $SLURM_NODEID train.py",
        'L="accelerate launch --machine_rank ${SLURM_PROCID:-0}"; srun bash -c "$L train.py"',
        "R=$((SLURM_NODEID * 8)); export R; srun python train.py",
        "srun accelerate launch --machine_rank $SLURM_PROCID --rdzv_conf rdzv_backend=c10d train.py",
        "RANK=$NODE_RANK srun python train.py",
        "cat > task.sh <<E\npython train.py $SLURM_NODEID\nE\nsrun bash task.sh",
        "srun python prepare.py; if [ $SLURM_NODEID -eq 0 ]; then python head.py; else python worker.py; fi",
        "srun python prepare.py; [[ $SLURM_NODEID != 0 ]] && python worker.py",
        "srun python prepare.py; python -m torch.distributed.run train.py",
        "python -m pip install -r requirements.txt; srun python train.py",
        "tar xf data.tar -C $SLURM_TMPDIR; srun python train.py",
        "D=/tmp/$USER; cp -r data $D; srun python train.py",
        "mkdir -p $HOME/runs; srun python train.py",
        "python prepare.py --out $SLURM_TMPDIR; srun python train.py --data=$SLURM_TMPDIR/x",
        "redis-server & srun python train.py --cache localhost:6379",
        "wget -O /data/set.tar $URL; srun python train.py",
        "cd $(mktemp -d); git clone $URL code; srun python code/train.py",
    ],
)
def test_a_script_that_needs_to_run_on_every_node_still_does(body: str) -> None:
    assert mode_of(body) == "every-node"


def test_a_scratch_directory_does_not_keep_a_script_from_waiting_for_its_steps() -> None:
    prepare, merge = "mkdir -p /tmp/$USER; date >> /tmp/$USER/log", "cat shard* > merged"
    assert mode_of(f"{prepare}; srun python train.py; {merge}") == "first-node"
    assert mode_of(f"{prepare}; srun python train.py; rm -r /tmp/$USER; echo done") == "every-node"
    notes = translated("--nodes=2", body=f"{prepare}; srun python train.py --cache /tmp/$USER\n{merge}").notes
    assert any(note.startswith("job.sh, line 4 runs on each node, maybe before") for note in notes)


def test_with_a_shared_directory_other_paths_count_as_shared() -> None:
    assert mode_of("mkdir -p ~/runs; srun python train.py", "--chdir /shared") == "first-node"
    assert "GL_SBATCH_SHARED=1" in translated("--chdir /shared").keys["env"]


def test_an_option_overrides_the_mode() -> None:
    assert mode_of("srun python", "--run-on every-node") == "every-node"
    assert mode_of("python", "--run-on=first-node") == "first-node"
    with pytest.raises(InvalidRequest):
        mode_of("python", "--run-on=all")


@pytest.mark.parametrize(
    "body", ["source lib/run.sh", "cd lib && ./run.sh", 'bash "$ROOT/lib/run.sh"', "python launch.py", "bash lib/a.sh"]
)
def test_a_step_in_another_file_decides_the_mode(body: str, tmp_path: Path) -> None:
    files = {"lib/run.sh": "srun python train.py", "launch.py": "run(['srun', 'x'])"}
    write(tmp_path, files | {"lib/a.sh": '. lib/a.sh; . "$(dirname "${BASH_SOURCE[0]}")/run.sh"'})
    assert mode_of(body, directory=tmp_path) == "first-node"


def test_a_refusal_names_the_file_that_has_the_line(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"^lib/run.sh, line 2: "):
        translated("", body="bash lib/run.sh", directory=write(tmp_path, {"lib/run.sh": f"\n{BAD}"}))


@pytest.mark.parametrize(
    ("body", "typed", "named"),
    [
        ("source venv/bin/activate", "", "environment venv is not shipped"),
        ("srun $SLURM_SUBMIT_DIR/venv/bin/python x.py", "", "environment venv is not shipped"),
        (". absent/bin/activate", "", "environment absent does not exist"),
        ("D=data; python x.py --data=$D/train.csv data", "", "excludes data"),
        ("cat data/*.csv", "", "excludes data"),
        ("python ../other/x.py", "", "outside the directory"),
        ("source venv/bin/activate; cat data/train.csv", "--chdir .", None),
        ("source venv/bin/activate", "--setup 'uv venv venv'", None),
        ("python -m venv venv; source venv/bin/activate", "", None),
        ("mkdir -p data; python x.py --out data", "", None),
        ("cd /elsewhere; cat data/train.csv", "", None),
    ],
)
def test_a_path_that_the_bundle_lacks_gets_a_note(body: str, typed: str, named: str | None, tmp_path: Path) -> None:
    files = ("venv/pyvenv.cfg", "venv/bin/activate", "venv/bin/python", "data/train.csv", "x.py", "../other/x.py")
    directory = write(tmp_path / "project", dict.fromkeys(files, "") | {".gitignore": "data/\n"})
    notes = [note for note in translated("", typed, body, directory=directory).notes if note.startswith("job.sh")]
    assert [named in note for note in notes] == [True] if named else not notes


@pytest.mark.parametrize(
    "body",
    [
        "echo " + "$(" * 5000,
        "echo " + "${a:-" * 5000,
        "true" + " && true" * 5000,
        "env " * 5000 + "srun " * 5000,
        "a=xx\n" + "a=$a$a\n" * 100 + "srun $a",
        "".join(f"f{n}() {{ f{n + 1}; f{n + 1}; }}\n" for n in range(25)) + "f0",
        "a='eval $a'; eval $a",
    ],
    ids=range(7),
)
def test_a_script_that_explodes_is_still_accepted(body: str) -> None:
    assert translated("", body=body).keys["name"] == "job"


PIECES = (
    "srun -n1 a= $a ${ } ( ) $( (( )) ' \" ` \\ <<E E > & && | ; ;; if then else fi for in do done case esac [[ ]] f()"
)


@given(st.lists(st.sampled_from([*PIECES.split(), "{", " ", " ", "\n", "bash -c ", "cd ", "eval ", "#"]), max_size=30))
def test_any_text_is_accepted_or_refused_without_a_crash(pieces: list[str]) -> None:
    with suppress(InvalidRequest):
        assert translated("-N2", body="".join(pieces)).keys["nodes"] == 2


def test_the_end_of_a_very_long_script_is_only_searched_for_steps() -> None:
    body = f"echo {'x' * 1000}\n" * 200
    assert mode_of(f"{body}srun python train.py") == "first-node"
    reading = read_script("job.sh", f"{body}salloc", [], {}, lambda _: None)
    assert (reading.unread, reading.calls[-1].program) == (["job.sh, line 131"], "echo")
