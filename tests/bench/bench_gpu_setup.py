"""Time `doctor --gpus --all` on 3 nodes with 8 fake GPUs each, and what `gpu_isolation` adds to a start. Needs root.

python -m tests.bench.bench_gpu_setup [--rounds 5] [--starts 200]
"""

import argparse
import json
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from gpulayer.runtime import timing
from tests.bench.bench_services import Row, stamped, stamps
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import Daemon, wait_for
from tests.own_ports import free_port

NODES, GPUS = 3, 8


def node(stack, home, name, config="", **options):
    nvml = FakeNvml(home / f"{name}-driver", gpus=GPUS).add_runtime()
    for minor in range(GPUS):
        nvml.device_node(f"nvidia{minor}", 195, minor)
    config += '[containers]\nengine = "off"\n'  # otherwise the test would pull an image
    daemon = Daemon(home / name, name=name, config=config, env=nvml.env() | {timing.VARIABLE: "production"}, **options)
    stack.callback(nvml.remove_locks)
    stack.callback(daemon.end)
    return daemon


def doctor(stack, home, options):
    first = node(stack, home, "n0", peer_port=free_port()).start()
    token = first.call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1", "uses": NODES})["token"]
    for number in range(1, NODES):
        joining = node(stack, home, f"n{number}")
        joining.start("--join", f"127.0.0.1:{first.peer_port}", env={"GPULAYER_JOIN_TOKEN": token})
    wait_for(lambda: [len(each["devices"]) for each in first.call("GET", "/v1/nodes")] == [GPUS] * NODES)
    seconds = []
    for _ in range(options.rounds):
        began = time.perf_counter()
        findings = json.loads(first.cli("doctor", "--gpus", "--all", "--json").stdout)["findings"]
        seconds.append(time.perf_counter() - began)
        passed = [each for each in findings if each["check"] == "gpu" and each["status"] in ("ok", "warning")]
        assert len(passed) == NODES * GPUS, findings
    print(Row(f"doctor --gpus --all, {NODES} nodes with {GPUS} GPUs", "s", seconds))


def isolation(stack, home, options):
    configs = {"off": "", "on": "gpu_isolation = true\n"}
    daemons = {name: node(stack, home, name, config=config).start() for name, config in configs.items()}
    samples = {name: [] for name in daemons}
    for number in range(options.starts):
        for name, daemon in daemons.items():
            out, began = home / f"{name}-{number}", time.time_ns()
            job = daemon.batch(stamped("true"), gpus=1, env={"OUT": str(out)})
            daemon.wait_ended(job)
            samples[name].append((stamps(out)[0] - began) / 1e6)
    for name, values in samples.items():
        print(Row(f"API submit until the program is executed, isolation {name}", "ms", values))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--starts", type=int, default=200)
    options = parser.parse_args()
    for measure in (doctor, isolation):
        with tempfile.TemporaryDirectory(prefix="gpulayer-bench-") as home, ExitStack() as stack:
            measure(stack, Path(home), options)


if __name__ == "__main__":
    main()
