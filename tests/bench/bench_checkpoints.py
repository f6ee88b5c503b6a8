"""Move a checkpoint of 1 GiB to another host, beside rsync over ssh: `python -m tests.bench.bench_checkpoints`.

The time runs from the end of one attempt to the start of the next one's command, so it includes the placement. rsync
copies the same sandbox's files with and without `--fsync`; gpulayer always syncs. The hosts are network namespaces that
share one disk, so it needs root, rsync and openssh-server.
"""

import argparse
import os
import shutil
import subprocess
import time

from tests.bench.bench_bundles import laptop_of, rsync_servers, spread
from tests.bench.bench_weights import fill
from tests.integration.daemon import wait_for

SCRIPT = """test -e ckpt/part0 && exec date +%s.%N > {marks}/resumed
cp {source}/* ckpt; sync; trap 'date +%s.%N > {marks}/stopped; exit' TERM; touch {marks}/saved
while :; do sleep 0.1; done"""


def moved_seconds(first, second, source, marks):
    marks.mkdir()
    first.call("POST", f"/v1/nodes/{second.name}/cordon", {})
    job = first.batch(
        ["sh", "-c", SCRIPT.format(source=source, marks=marks)],
        checkpoint="ckpt",
        preemptible=True,
        priority=1,
        cpus=os.cpu_count(),
    )
    wait_for((marks / "saved").exists)
    first.call("POST", f"/v1/nodes/{second.name}/uncordon", {})
    urgent = first.batch(["sleep", "600"], node=first.name, cpus=1)
    assert first.wait_ended(job)["state"] == "succeeded"
    first.cancel(urgent)
    return float((marks / "resumed").read_text()) - float((marks / "stopped").read_text())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    times = {"gpulayer": [], "rsync over ssh": [], "rsync --fsync over ssh": []}
    with laptop_of(2, 0) as (laptop, source):
        first, second = laptop.cluster.nodes[:2]
        fill(source, 1024)
        with rsync_servers([second], source.parent) as methods:
            for number in range(parser.parse_args().rounds):
                times["gpulayer"].append(moved_seconds(first, second, source, source.parent / f"marks{number}"))
                for name, flags in (("rsync over ssh", ()), ("rsync --fsync over ssh", ("--fsync",))):
                    os.sync()
                    command = first.host.inside("rsync", "-a", *flags, f"{source}/", *methods["rsync over ssh"](second))
                    began = time.perf_counter()
                    subprocess.run(command, stdin=subprocess.DEVNULL, check=True)
                    times[name].append(time.perf_counter() - began)
                    shutil.rmtree(second.home / "copy")
    for name, seconds in times.items():
        print(f"{name}: {spread(seconds)}")


if __name__ == "__main__":
    main()
