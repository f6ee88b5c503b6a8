"""Measure the time from `submit -it --gpus 1 -- bash` until its prompt, beside `srun --pty` and Python's start.

    python -m tests.bench.bench_terminal [--rounds 20] [--alone]

The target is twice Slurm's time plus Python's start. Slurm needs root and Debian's slurm-wlm. Both commands start from
a shell that is already in a terminal, so that entering Slurm's namespaces is not counted.
"""

import argparse
import os
import shlex
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path

from tests.bench.bench_tasks import GPUS, node, spread
from tests.hosts import network
from tests.integration.daemon import GPULAYER
from tests.integration.terminals import Screen
from tests.real_slurm import slurm

BASH = "env PS1='in''ner>' HISTFILE= bash --norc"
# Lets the previous job's cleanup finish.
PAUSE_SECONDS = 0.3


def milliseconds(shell: Sequence[str], env: Mapping[str, str], line: str, rounds: int) -> list[float]:
    """Return the times from typing `line` until the inner prompt, without a first round that warms the caches."""
    samples = []
    with closing(Screen([*shell, "env", "PS1=outer>", "sh"], dict(env))) as screen:
        for _ in range(rounds + 1):
            screen.expect("outer>")
            time.sleep(PAUSE_SECONDS)
            began = time.perf_counter()
            screen.type(f"{line}\n")
            screen.expect("inner>")
            samples.append(1000 * (time.perf_counter() - began))
            screen.type("exit\n")
        screen.expect("outer>")
    return samples[1:]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--alone", action="store_true", help="skip Slurm")
    options = parser.parse_args()
    python = milliseconds((), os.environ, f"{shlex.quote(sys.executable)} -c pass; {BASH}", options.rounds)
    print(f"Python's start, and bash: {spread(python, ' ms', 0)}")
    with tempfile.TemporaryDirectory() as directory:
        with node(Path(directory, "node")) as daemon:
            env = daemon.start().env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
            ours = milliseconds((), env, f"{shlex.join(GPULAYER)} submit -it --gpus 1 -- {BASH}", options.rounds)
        print(f"gpulayer submit -it: {spread(ours, ' ms', 0)}")
        absent = "--alone" if options.alone else network.missing() if slurm.is_here() else "slurm-wlm is not installed"
        if absent:
            print(f"srun --pty: skipped ({absent})")
            return
        with closing(network.Lan(1)) as lan, closing(slurm.Slurm(Path(directory, "slurm"), lan.hosts, GPUS)) as peer:
            peer.start()
            theirs = milliseconds(*peer.entrance(), f"srun --gres=gpu:1 --pty {BASH}", options.rounds)
    target = 2 * statistics.median(theirs) + statistics.median(python)
    print(f"srun --pty: {spread(theirs, ' ms', 0)}")
    print(f"gpulayer takes {statistics.median(ours) / target:.2f} of the target, {target:.0f} ms")


if __name__ == "__main__":
    main()
