"""Run each everyday command at its usual size and at ten times that, and compare the CPU and the added memory.

    python -m tests.bench.bench_tenfold [--only TEXT] [--rounds 3]

Each sample has a new daemon. The CPU is that of the command and the daemon together. The added memory is the command's
peak above that of `job list` on an empty cluster, plus the growth of the daemon's peak during the command. The fixed
cost of a start would hide growth, so the CPU is also compared without it.
"""

import argparse
import os
import re
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from gpulayer.runtime import timing
from tests.bench.bench_cluster_api import cpu_seconds
from tests.integration.daemon import Daemon

LINE = "epoch 1 step 200 loss 0.3141 lr 0.0003 grad_norm 1.25 tokens_per_second 12345"
# Below these, a difference is noise, and a ratio would mean nothing.
SECONDS_MIN, MIB_MIN = 0.05, 2.0


def queue(daemon, count):
    for number in range(count):
        daemon.batch(["true"], name=f"a{number}", gpus=1)


def ended(daemon, script, **spec):
    daemon.wait_ended(daemon.batch(["sh", "-c", script], name="done", **spec))


def project(daemon, count):
    directory = daemon.home / "project"
    for number in range(count):
        (directory / f"part{number // 50}").mkdir(parents=True, exist_ok=True)
        (directory / f"part{number // 50}" / f"m{number}.py").write_text(f"VALUE = {number}\n" * 200)
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
    for words in (("init", "-q"), ("add", "."), (*identity, "commit", "-qm", "Begin")):
        subprocess.run(["git", *words], cwd=directory, check=True)


def services(daemon, count):
    tables = (f'[services.s{number}]\ncommand = ["true"]\ngpus = 1\n' for number in range(count))
    (daemon.home / "project" / "cluster.toml").write_text('set = "bench"\n' + "".join(tables))


def lines(daemon, count):
    ended(daemon, f"yes '{LINE}' | head -n {count}")


def files(daemon, count):
    ended(daemon, f"mkdir out; head -c {count * 4096} /dev/urandom | split -a 4 -b 4096 - out/")


def scores(daemon, count):
    ended(daemon, """echo "{\\"loss\\": $GPULAYER_INDEX}" | tee r.json > $GPULAYER_RESULT""", completions=count)


def replicas(daemon, count):
    daemon.submit(["true"], name="web", gpus=1, replicas=count, spread="any")


# The command, what it works on, the function that prepares that, and the usual size. The node has no GPU.
CASES = (
    ("status", "waiting jobs", queue, 300),
    ("job list", "waiting jobs", queue, 300),
    ("job cancel a*", "waiting jobs", queue, 100),
    ("job status web", "replicas", replicas, 100),
    ("job explain web", "replicas", replicas, 100),
    ("job logs done", "lines", lines, 10_000),
    ("job cp done:out .", "files", files, 1000),
    ("job cp done.*:r.json results", "tasks", scores, 50),
    ("job list done --all --sort loss", "tasks", scores, 50),
    ("run true", "source files", project, 1000),
    ("run --snapshot true", "source files", project, 1000),
    ("apply cluster.toml", "services", services, 20),
)


def peak_mib(pid):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def measure(command, prepare, size):
    """Return the CPU seconds and the MiB."""
    with tempfile.TemporaryDirectory() as home:
        daemon = Daemon(Path(home), env={timing.VARIABLE: "production"})
        (daemon.home / "project").mkdir()
        try:
            daemon.start()
            prepare(daemon, size)
            Path(f"/proc/{daemon.pid}/clear_refs").write_text("5")  # resets the peak
            seconds, mib = cpu_seconds(daemon.pid), peak_mib(daemon.pid)
            own_seconds, own_mib = run(daemon, command)
            return own_seconds + cpu_seconds(daemon.pid) - seconds, own_mib + peak_mib(daemon.pid) - mib
        finally:
            daemon.end()


def run(daemon, command):
    """GNU time forks the command, which would otherwise inherit the peak of this process."""
    report = daemon.home / "time.txt"
    done = subprocess.run(
        ["time", "-o", report, "-f", "%U %S %M", sys.executable, "-m", "gpulayer", *command.split()],
        cwd=daemon.home / "project",
        env=daemon.env | {"GPULAYER_DATA_DIR": os.fspath(daemon.data_dir)},
        input="",
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, (command, done.stderr)
    user, system, kib = map(float, report.read_text().split())
    return user + system, kib / 1024


def medians(rounds, *case):
    return [statistics.median(each) for each in zip(*(measure(*case) for _ in range(rounds)), strict=True)]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="only the commands that contain this")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    fixed_seconds, fixed_mib = medians(options.rounds, "job list", queue, 0)
    print(f"the fixed cost: {fixed_seconds:.2f} s, {fixed_mib:.0f} MiB")
    for command, subject, prepare, size in (each for each in CASES if options.only in each[0]):
        seconds, mib = medians(options.rounds, command, prepare, size)
        large_seconds, large_mib = medians(options.rounds, command, prepare, 10 * size)
        net_ratio = (large_seconds - fixed_seconds) / max(SECONDS_MIN, seconds - fixed_seconds)
        mib, large_mib = mib - fixed_mib, large_mib - fixed_mib
        print(
            f"{command}, {size} and {10 * size} {subject}: {seconds:.2f} and {large_seconds:.2f} s "
            f"({large_seconds / seconds:.1f} times, {net_ratio:.1f} without the start); "
            f"{mib:.0f} and {large_mib:.0f} MiB ({large_mib / max(MIB_MIN, mib):.1f} times)",
            flush=True,
        )


if __name__ == "__main__":
    main()
