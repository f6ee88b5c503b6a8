"""Time a private sweep of trivial tasks under a root daemon with accounts, and on one's own daemon. Needs root.

python -m tests.bench.bench_private_sweep [--tasks 20] [--rounds 5]
"""

import argparse
import os
import subprocess
import sys
import time
from collections import defaultdict

from gpulayer.runtime import timing
from tests.accounts import Accounts, UserOf, open_directory
from tests.bench.bench_tasks import spread
from tests.integration.daemon import Daemon
from tests.integration.running import AS_ACCOUNT

FILES = {"pyproject.toml": "[tool.gpulayer]\nprivate = true\n"} | {f"part{each}.py": "pass\n" for each in range(50)}


def measure(home, tasks, *, has_accounts):
    accounts = Accounts(home / "accounts")
    alice = accounts.add("alice")
    daemon = Daemon(home / "n1", command=accounts.command(), env={timing.VARIABLE: "production"})
    command = [sys.executable, "-m", "gpulayer", "run", "--completions", str(tasks), "touch", "result"]
    project = alice.home / "project"
    project.mkdir()
    for name, text in FILES.items():
        (project / name).write_text(text)
    try:
        daemon.start()
        env = {"PATH": "/usr/bin:/bin", "HOME": str(alice.home), "GPULAYER_DATA_DIR": str(daemon.data_dir)}
        if has_accounts:
            for path in (project, *project.iterdir()):
                os.chown(path, alice.uid, alice.gid)
            env |= {"GPULAYER_URL": daemon.url, "GPULAYER_TOKEN": UserOf(daemon, "alice").token, "USER": "alice"}
            command = [*AS_ACCOUNT, f"--reuid={alice.uid}", f"--regid={alice.gid}", *command]
        began = time.perf_counter()
        done = subprocess.run(command, cwd=project, env=env, input="", capture_output=True, text=True)
        seconds = time.perf_counter() - began
    finally:
        daemon.end()
    results = list(project.glob(".gpulayer/runs/*/task-*/result"))
    assert len(results) == tasks, done.stderr
    assert {each.stat().st_uid for each in results} == {alice.uid if has_accounts else 0}
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=5)
    options, samples = parser.parse_args(), defaultdict(list)
    for name in ["own daemon", "accounts"] * options.rounds:
        with open_directory() as home:
            samples[name].append(measure(home, options.tasks, has_accounts=name == "accounts"))
    for name, values in samples.items():
        print(f"{name}: {spread([1000 * each for each in values], ' ms')}")


if __name__ == "__main__":
    main()
