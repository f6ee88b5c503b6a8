"""No whole file is lost, whatever the layout, the format, the shell and the way in which a program stops."""

import json
import random
import sys

import pytest

from tests.integration.daemon import wait_for
from tests.suite import SEED

pytestmark = pytest.mark.shared_daemon

# It writes each file in two halves, and waits for its signal after `stop_at` of them.
WRITER = """
import io, json, os, pathlib, pickle, signal, sys, time, zipfile
paths, stop_at, ending, code, ready = json.loads(sys.argv[1])
os.chdir("ck")
if os.environ["GPULAYER_ATTEMPT"] != "1":
    sys.exit(0)

def content(path):
    if path.endswith(".pt"):
        with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
            archive.writestr("data", path * 100)
        return buffer.getvalue()
    return pickle.dumps("x" * 900) if path.endswith(".pkl") else b"step: 1\\n" * 100

def write(halves):
    for half in halves:
        path = pathlib.Path(paths[half // 2])
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content(str(path)) if half % 2 else content(str(path))[:200])

def stop(*_):
    write(range(stop_at, 2 * len(paths)) if ending == "saves" else ())
    time.sleep(300 if ending == "hangs" else 0)
    sys.exit(code)

if ending != "dies":
    signal.signal(signal.SIGTERM, stop)
write(range(stop_at))
pathlib.Path(ready).touch()
while True:
    time.sleep(0.05)
"""
# The files of one save.
LAYOUTS = {
    "run": ["lr3e-4_epochs100/epoch{}"],
    "numbered run": ["7/model-{}"],
    "named like a save": ["epoch_100/step_{}"],
    "flat": ["state{}"],
    "steps": ["step_{}/model", "step_{}/optimizer"],
    "nested": ["seed1/global_step{}/rank_0", "seed1/global_step{}/deep/rank_1"],
}
SHELLS = {
    "none": [],
    "bash": ["bash", "-c", '"$@"; echo done', "bash"],
    "pipe": ["sh", "-c", '"$@" | tee log', "sh"],
    "sbatch": None,
}


def start(daemon, tmp_path, shell, command, grace):
    if shell != "sbatch":
        return daemon.batch([*SHELLS[shell], *command], checkpoint="ck", stop_grace_seconds=grace)
    (tmp_path / "code").mkdir()
    (tmp_path / "code/run.sh").write_text('#!/bin/bash\n"$@"\necho done\n')
    options = ["--checkpoint", "ck", "--stop-grace", f"{grace}s", "--bundle", str(tmp_path / "code")]
    done = daemon.cli("sbatch", *options, str(tmp_path / "code/run.sh"), *command)
    assert done.returncode == 0, done.stderr
    return daemon.client().jobs()[0]["id"]


def files_of(daemon, job, attempt, directory):
    """Return the size of each file in an attempt's checkpoint directory."""
    directory.mkdir()
    daemon.client().job(job).copy_from(".", directory, attempt=attempt)
    found = (each for each in directory.rglob("*") if each.is_file() and "/ck/" in str(each))
    return {str(each).partition("/ck/")[2]: each.stat().st_size for each in found}


def interrupt(daemon, tmp_path, layout, suffix, shell, ending, code, stop_at):
    saves = [[each.format(number) + suffix for each in LAYOUTS[layout]] for number in range(1, 7)]
    paths = [path for save in saves for path in save]
    plan = json.dumps([paths, stop_at, ending, code, str(tmp_path / "ready")])
    job = start(daemon, tmp_path, shell, [sys.executable, "-c", WRITER, plan], 0.3 if ending == "hangs" else 60)
    wait_for((tmp_path / "ready").exists)
    daemon.call("POST", f"/v1/nodes/{daemon.name}/drain", {})
    daemon.call("POST", f"/v1/nodes/{daemon.name}/uncordon")
    assert daemon.wait_ended(job)["state"] == "succeeded"

    aside, restored = (files_of(daemon, job, attempt, tmp_path / str(attempt)) for attempt in (1, 2))
    halves = 2 * len(paths) if ending == "saves" else stop_at
    whole, begun = paths[: halves // 2], paths[: (halves + 1) // 2]
    assert sorted([*aside, *restored]) == sorted(begun), "each file is restored or set aside"
    assert all((aside | restored)[path] > 200 for path in whole)
    newest = next(set(save) for save in saves if begun[-1] in save)
    assert aside.keys() <= newest
    if newest <= set(whole) and (suffix == ".pt" or ending in ("saves", "exits")):
        assert not aside, "a complete save is restored"
    if whole != begun and (suffix != ".yaml" or (ending in ("dies", "hangs") and newest != set(saves[0]))):
        assert begun[-1] in aside, "a cut file is not restored"
    assert any("set aside" in line["text"] for line in daemon.log_lines(job)) == bool(aside)


@pytest.mark.parametrize(
    "case",
    [
        ("run", ".pt", "none", "dies", 0, 11),
        ("steps", ".yaml", "bash", "saves", 0, 8),
        ("flat", ".pkl", "sbatch", "saves", 143, 4),
        ("flat", ".yaml", "pipe", "dies", 0, 5),
        ("flat", ".yaml", "bash", "hangs", 0, 5),
    ],
    ids=str,
)
def test_a_stop_loses_no_whole_file(daemon, tmp_path, case):
    interrupt(daemon, tmp_path, *case)


@pytest.mark.full
@pytest.mark.randomized
@pytest.mark.parametrize("seed", range(SEED, SEED + 150))
def test_a_stop_at_a_random_moment_loses_no_whole_file(daemon, tmp_path, seed):
    draw = random.Random(seed)
    choices = (
        LAYOUTS,
        (".pt", ".pkl", ".yaml"),
        SHELLS,
        ("saves", "exits", "dies", "hangs"),
        (0, 1, 143),
        range(1, 13),
    )
    interrupt(daemon, tmp_path, *(draw.choice(list(each)) for each in choices))
