"""Real frameworks on several hosts, started as their own documentation starts them on Slurm."""

import os
import sys
import tempfile
from importlib.util import find_spec

import pytest

from tests.cache import CACHE
from tests.real_slurm.cluster import lines, sbatch

pytestmark = pytest.mark.full
PATH = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"


def run(cluster, directory, script, program, *options):
    (directory / "job.sh").write_text(f"#!/bin/bash\n#SBATCH --nodes=2 --ntasks-per-node=1\n{script}")
    (directory / "program.py").write_text(program)
    job = sbatch(cluster, directory, *options, "job.sh", PATH=PATH)
    assert job.wait(300)["state"] == "succeeded", "\n".join(lines(job))
    return [line for line in lines(job) if line.startswith("result")]


ALL_REDUCE = """
import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
os.write(1, f"result {int(total)}\\n".encode())
dist.barrier()
os._exit(0)
"""


@pytest.mark.skipif(find_spec("torch") is None, reason="PyTorch is not installed")
@pytest.mark.parametrize(
    ("port", "settings", "mode"),
    [
        ("$(shuf -i 20000-29999 -n 1)", "", "first-node"),
        ("29500", "--rdzv_conf join_timeout=200", "first-node"),
        ("29501", "", "every-node"),
    ],
)
def test_torchrun_meets_at_a_c10d_rendezvous_although_the_hosts_name_is_loopback(
    cluster, tmp_path, port, settings, mode
):
    script = f"""head=$(scontrol show hostnames $SLURM_JOB_NODELIST | head -1)
srun torchrun --nnodes 2 --nproc_per_node 1 --rdzv_id $RANDOM --rdzv_backend c10d {settings} \\
  --rdzv_endpoint $head:{port} program.py
"""
    assert run(cluster, tmp_path, script, ALL_REDUCE, f"--run-on={mode}") == ["result 2"] * 2


RAY_DRIVER = """
import os, socket, time, ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

ray.init(address=os.environ["ip_head"])
while len(ray.nodes()) < 2:
    time.sleep(0.2)
name = ray.remote(lambda: socket.gethostname())
on_each = [NodeAffinitySchedulingStrategy(node["NodeID"], soft=False) for node in ray.nodes()]
print("result", len(set(ray.get([name.options(scheduling_strategy=each).remote() for each in on_each]))))
"""
RAY = """export PATH=PROGRAMS:$PATH
nodes=($(scontrol show hostnames "$SLURM_JOB_NODELIST"))
head_ip=$(srun --nodes=1 --ntasks=1 -w "${nodes[0]}" hostname --ip-address)
export ip_head=$head_ip:$(shuf -i 20000-29999 -n 1) RAY_USAGE_STATS_ENABLED=0 RAY_TMPDIR=TEMPORARY
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN=$(head -c 32 /dev/urandom | sha256sum | cut -c -64)
small="--num-cpus 1 --object-store-memory 100000000 --block"
srun --nodes=1 --ntasks=1 -w "${nodes[0]}" ray start --head --node-ip-address=$head_ip --port=${ip_head#*:} \\
  --include-dashboard=false $small > head.log 2>&1 &
until grep -q 'Ray runtime started' head.log; do kill -0 $! || { cat head.log; exit 1; }; sleep 0.5; done
srun --nodes=1 --ntasks=1 -w "${nodes[1]}" ray start --address $ip_head $small &
python program.py
"""


@pytest.mark.skipif(not (CACHE / "ray/bin/ray").exists(), reason="Ray is not installed")
def test_a_script_starts_a_ray_cluster_on_two_nodes(cluster, tmp_path):
    # Ray's sockets need a short path.
    with tempfile.TemporaryDirectory(dir="/tmp") as temporary:
        script = RAY.replace("TEMPORARY", temporary).replace("PROGRAMS", f"{CACHE}/ray/bin")
        assert run(cluster, tmp_path, script, RAY_DRIVER) == ["result 2"]
