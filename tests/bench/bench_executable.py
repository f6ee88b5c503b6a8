"""Compare the single executable with this virtual environment: `python -m tests.bench.bench_executable FILE [RUNS]`.

Targets: a size of at most 60 MB; `gpulayer status` in at most 1.3 times the environment's time; at most 5 MiB PSS per
shim. The two programs take turns, because load on the machine affects both.
"""

import re
import statistics
import sys
import tempfile
import time
from pathlib import Path

from tests.integration.daemon import Daemon, read
from tests.integration.programs import sh

SIZE_MB_MAX = 60
STATUS_RATIO_MAX = 1.3
SHIM_MIB_MAX = 5
SHIM_COUNTS = (1, 8, 50)


def seconds_of(daemon, *arguments):
    began = time.perf_counter()
    assert daemon.cli(*arguments).returncode == 0
    return time.perf_counter() - began


def shim_mib(daemon, count):
    """Return the mean PSS of the daemon's shims, after starting replicas until it has `count`."""
    missing = count - len(daemon.shims_on_host())
    daemon.wait_ready(daemon.submit(sh("sleep 1000"), port=False, replicas=missing, spread="any"))
    sizes = [int(re.search(rb"Pss:\s+(\d+)", read(f"/proc/{pid}/smaps_rollup"))[1]) for pid in daemon.shims_on_host()]
    assert len(sizes) == count
    return statistics.mean(sizes) / 1024


def main(executable, runs):
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        commands = {"executable": str(executable), "venv": str(Path(sys.executable).with_name("gpulayer"))}
        environment = {"GPULAYER_UNPACK_DIR": str(home / "unpacked")}
        daemons = {key: Daemon(home / key, command=[command], env=environment) for key, command in commands.items()}
        try:
            print(f"first run: {seconds_of(daemons['executable'], '--version'):.2f} s")
            for daemon in daemons.values():
                daemon.start()
            turns = [[seconds_of(daemon, "status") for daemon in daemons.values()] for _ in range(runs)]
            own, venv = (statistics.median(column) for column in zip(*turns, strict=True))
            memory = {key: [shim_mib(daemon, count) for count in SHIM_COUNTS] for key, daemon in daemons.items()}
        finally:
            for daemon in daemons.values():
                daemon.end()
    size = executable.stat().st_size / 1e6
    print(f"size: {size:.1f} MB (target {SIZE_MB_MAX})")
    print(f"status: {own * 1000:.0f} ms, venv {venv * 1000:.0f} ms, ratio {own / venv:.2f} (target {STATUS_RATIO_MAX})")
    for count, mine, theirs in zip(SHIM_COUNTS, *memory.values(), strict=True):
        print(f"PSS per shim, of {count}: {mine:.1f} MiB, venv {theirs:.1f} MiB (target {SHIM_MIB_MAX})")
    return int(size > SIZE_MB_MAX or own / venv > STATUS_RATIO_MAX or max(memory["executable"]) > SHIM_MIB_MAX)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute(), int(sys.argv[2]) if len(sys.argv) > 2 else 30))
