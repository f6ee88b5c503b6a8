"""Measure what the record of the code and a snapshot add to `gpulayer run`: `python -m tests.bench.bench_run_code`.

The repository has 5,000 files of 4 KiB, one of them changed, and 100 GB of ignored data in sparse files. The latest
release and `git status` run in the same rounds.
"""

import os
import statistics
import tempfile
from pathlib import Path

from tests.bench.bench_cli import measure, show
from tests.bench.beside import sources
from tests.integration.daemon import Daemon
from tests.integration.run.repository import commit, write

RUNS = 20


def make_repository(directory):
    files = {f"package{index // 50}/module{index}.py": f"{index:4095}\n" for index in range(5000)}
    commit(directory, files | {".gitignore": "data/\n"})
    write(directory, {"package0/module0.py": "changed", "data/README": ""})
    for index in range(100):
        with open(directory / f"data/{index}.bin", "wb") as file:
            file.truncate(10**9)
    os.sync()


def main():
    with tempfile.TemporaryDirectory(prefix="gpulayer-bench-") as home, sources(None) as both:
        project = Path(home, "project")
        make_repository(project)
        os.chdir(project)
        daemons = []
        commands = {"git status": ["git", "status", "--porcelain"]}
        try:
            for source in both:
                python = source.command
                daemons.append(Daemon(Path(home, source.label), command=python).start())
                run = [*python, "run", "--data-dir", str(daemons[-1].data_dir)]
                commands[f"{source.label}: run true"] = [*run, "true"]
            env = os.environ | {"XDG_CONFIG_HOME": f"{home}/config", "PYTHONDONTWRITEBYTECODE": ""}
            taken = measure(commands, RUNS, env)
            taken |= measure({"run --snapshot true": [*run, "--link", "data", "true"]}, RUNS, env)
        finally:
            for daemon in daemons:
                daemon.end()
        snapshot = next(project.glob(".gpulayer/runs/true-*"))
        copied = sum(path.lstat().st_size for path in snapshot.rglob("*") if not path.is_dir())
    show(taken, RUNS)
    status, before, now, _ = map(statistics.median, taken.values())
    print(f"now minus the release: {now - before:.1f} ms; two git status take {2 * status:.1f} ms")
    print(f"a snapshot has {copied / 10**6:.1f} MB of files")


if __name__ == "__main__":
    main()
