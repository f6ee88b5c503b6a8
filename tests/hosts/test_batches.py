"""Real torchrun and a large array on hosts that fail, checked through files that the tasks write."""

import os
import signal
import sys
from collections import Counter
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.integration.daemon import ENDED, GPULAYER, SECONDS_MAX, Answered
from tests.integration.local_cluster import once_led
from tests.integration.programs import sh

pytestmark = [pytest.mark.full, pytest.mark.production_timing]

TRAIN = """
import os, sys, time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, attempt = dist.get_rank(), os.environ["GPULAYER_ATTEMPT"]
while True:
    total = torch.tensor([rank + 1])
    dist.all_reduce(total)
    if not (note := Path(sys.argv[1], f"{attempt}.{rank}")).exists():
        note.write_text(f"{os.getpid()} {os.environ['GPULAYER_NODE']} {total.item()}")
    if attempt != "1":
        break
    time.sleep(0.2)
dist.destroy_process_group()
"""
# PyTorch takes seconds to import, twice on each node.
TORCH_SECONDS = 5 * SECONDS_MAX


@pytest.mark.skipif(find_spec("torch") is None, reason="PyTorch is not installed")
def test_torchrun_needs_no_flags_and_starts_again_when_a_rank_is_killed(make_cluster, tmp_path):
    """Gloo listens on the address of the hostname by default. That is 127.0.1.1 on n1, and unknown on n2."""
    cluster = make_cluster(2)
    (source := tmp_path / "source").mkdir()
    (source / "train.py").write_text(TRAIN)
    (notes := tmp_path / "notes").mkdir()
    (names := tmp_path / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
    for node, entry in zip(cluster.nodes, (f"127.0.1.1 {os.uname().nodename}\n", ""), strict=True):
        (hosts := node.home / "hosts").write_text(f"127.0.0.1 localhost\n{entry}")
        node.command = node.host.inside_with({"/etc/hosts": hosts, "/etc/nsswitch.conf": names}, *GPULAYER)
        node.env["PATH"] = f"{Path(sys.executable).parent}:{node.env['PATH']}"
    first = cluster.start()[1]
    options = ("--detach", "--name", "train", "--nodes", "2", "--retries", "1", "--bundle", str(source))
    done = first.cli("submit", *options, "--", "torchrun", "train.py", str(notes))
    assert done.returncode == 0, done.stderr

    def noted(attempt):
        return [words for note in sorted(notes.glob(f"{attempt}.*")) if (words := note.read_text().split())]

    def has_ended():
        return first.job("train")["state"] in ENDED

    cluster.wait_for(lambda: len(noted(1)) == 2 or has_ended(), seconds=TORCH_SECONDS)
    assert len(noted(1)) == 2, "\n".join(first.output("train"))
    os.kill(int(noted(1)[1][0]), signal.SIGKILL)
    cluster.wait_for(has_ended, seconds=TORCH_SECONDS)
    assert first.job("train")["state"] == "succeeded", "\n".join(first.output("train"))
    for attempt in (1, 2):
        assert sorted(words[1:] for words in noted(attempt)) == [["n1", "3"], ["n2", "3"]]


def test_a_thousand_tasks_complete_and_no_attempt_runs_twice_while_leaders_and_hosts_fail(make_cluster, tmp_path):
    cluster, log = make_cluster(3).start(), tmp_path / "log"
    cluster.wait_for(lambda: len(cluster[1].by_leader()["voters"]) == 3)
    log.touch()
    # Each hundred has one task that fails once, and waits for its own file, so that the array outlasts the faults.
    script = f"""
        echo start $GPULAYER_INDEX $GPULAYER_ATTEMPT $GPULAYER_NODE >> {log}
        until [ -e {tmp_path}/go-$((GPULAYER_INDEX / 100)) ]; do sleep 0.1; done
        [ $((GPULAYER_INDEX % 100)).$GPULAYER_ATTEMPT != 50.1 ] || exit 1
        echo done $GPULAYER_INDEX $GPULAYER_ATTEMPT $GPULAYER_NODE >> {log}
    """
    job = once_led(lambda: cluster[1].batch(sh(script), gpus=1, completions=1000, retries=5))

    def logged(what):
        lines = map(str.split, log.read_text().splitlines())
        return [(int(words[1]), int(words[2]), words[3]) for words in lines if words[0] == what]

    def run_until(count):
        for hundred in range(count // 100 + 1):
            (tmp_path / f"go-{hundred}").touch()
        cluster.wait_for(lambda: any(index >= count for index, _, _ in logged("done")), seconds=3 * SECONDS_MAX)

    def power_off(node, first_waiting):
        cluster.wait_for(lambda: any(index >= first_waiting and on == node.name for index, _, on in logged("start")))
        node.host.power_off()
        node.wait_until_ended()
        cluster.wait_for(lambda: is_lost(cluster.running()[0], node.name))

    for first, fault in zip(range(0, 1000, 200), ("kill", "power", "kill", "power", "kill"), strict=True):
        run_until(first + 30)
        leader = cluster[int(once_led(cluster[1].by_leader)["leader"][1:])]
        leader.kill9() if fault == "kill" else power_off(leader, first + 100)
        run_until(first + 120)
        cluster.mend()
    run_until(999)
    assert once_led(lambda: cluster[1].wait_ended(job))["state"] == "succeeded"
    assert {index for index, _, _ in logged("done")} == set(range(1000))
    starts = Counter((index, attempt) for index, attempt, _ in logged("start"))
    assert [attempt for attempt, count in starts.items() if count > 1] == []
    assert 1000 + 10 + 2 <= len(starts) < 1050, "only the ten failures and the tasks of lost hosts run again"


def is_lost(asked, name):
    with suppress(Answered):
        return "lost" in asked.nodes()[name]["marks"]
    return False
