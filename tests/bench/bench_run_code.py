"""Measure what the record of the code and a snapshot add to `gpulayer run`: `python -m tests.bench.bench_run_code`.

The repository has 5,000 files of 4 KiB, one of them changed, and 100 GB of ignored data in sparse files. The latest
release runs in the same rounds, there and in a home directory outside Git.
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


def make_home(directory):
    """Sixty scripts at the top, and forty projects of a hundred files each, without Git."""
    write(directory, {f"script{index}.py": f"{index:4095}\n" for index in range(60)})
    write(directory, {f"project{index // 100}/module{index}.py": f"{index:4095}\n" for index in range(4000)})


def main():
    with tempfile.TemporaryDirectory(prefix="gpulayer-bench-") as top, sources(None) as both:
        project = Path(top, "project")
        home = Path(top, "home")
        make_repository(project)
        make_home(home)
        env = os.environ | {"HOME": str(home), "XDG_CONFIG_HOME": f"{top}/config", "PYTHONDONTWRITEBYTECODE": ""}
        daemons = []
        commands = {}
        try:
            for source in both:
                daemons.append(Daemon(Path(top, source.label), command=source.command).start())
                run = [*source.command, "run", "--data-dir", str(daemons[-1].data_dir)]
                commands[f"{source.label}: run true"] = [*run, "true"]
            for place, directory in (("a repository", project), ("a home directory", home)):
                os.chdir(directory)
                taken = measure(commands, RUNS, env)
                show(taken, RUNS)
                before, now = map(statistics.median, taken.values())
                print(f"in {place}, now takes {now / before:.2f} times as long as the release")
            os.chdir(project)
            show(measure({"run --snapshot true": [*run, "--snapshot", "--link", "data", "true"]}, RUNS, env), RUNS)
        finally:
            for daemon in daemons:
                daemon.end()
        snapshot = next(project.glob(".gpulayer/runs/true-*"))
        copied = sum(path.lstat().st_size for path in snapshot.rglob("*") if not path.is_dir())
    print(f"a snapshot has {copied / 10**6:.1f} MB of files")


if __name__ == "__main__":
    main()
