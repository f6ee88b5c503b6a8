"""With --cache, the second start of a real `torch.compile` program compiles nothing."""

import json
import os
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.accounts import Accounts, UserOf
from tests.integration.daemon import wait_for

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(not find_spec("torch") or not shutil.which("g++"), reason="needs PyTorch and g++"),
]

COMPILE_SECONDS_MAX = 500
# Prints the hits and misses of the graph cache, and the libraries that were built.
PROGRAM = """
import json, os, pathlib, time, torch
from torch._dynamo.utils import counters
began = time.time()
torch.compile(lambda x: (x.sin() + x.cos()).sum())(torch.ones(64))
built = [path for path in pathlib.Path(os.environ["GPULAYER_CACHE"]).rglob("*.so") if path.stat().st_mtime >= began]
print(json.dumps([counters["inductor"]["fxgraph_cache_hit"], counters["inductor"]["fxgraph_cache_miss"], len(built)]))
"""


@pytest.mark.parametrize("where", ["in a container", "under an account without a home"])
def test_the_second_start_compiles_nothing(site, where):
    # The image and the account have no PyTorch of their own, so they get the host's.
    python, packages = os.path.realpath(sys.executable), Path(find_spec("torch").origin).parents[1]
    env = {"PYTHONPATH": str(packages), "PATH": "/usr/bin:/bin", "TORCHINDUCTOR_COMPILE_THREADS": "1"}
    if where == "in a container":
        paths = {packages, sys.base_prefix, "/usr", "/lib", "/lib64", "/etc/alternatives"} - {"/usr/"}
        volumes = {f"v{number}": path for number, path in enumerate(sorted(map(str, filter(os.path.exists, paths))))}
        node = site.node(config="[volumes]\n" + "".join(f'{name} = "{path}"\n' for name, path in volumes.items()))
        submit = node.batch
        options = {"image": node.engine.build("localhost/box:1"), "volumes": [f"{name}:ro" for name in volumes]}
    else:
        if not all(each.stat().st_mode & 0o001 for each in (*packages.parents, *Path(python).parents)):
            pytest.skip("another account cannot read this Python")
        site.home.chmod(0o755)
        (accounts := Accounts(site.home / "accounts")).add("alice", has_home=False)
        node = site.node(command=accounts.command())
        submit, options = UserOf(node, "alice").submit, {}

    def run():
        job = submit([python, "-c", PROGRAM], cache="kernels", env=env, **options)
        wait_for(lambda: node.job(job)["ended_at_utc"], COMPILE_SECONDS_MAX)
        assert node.job(job)["state"] == "succeeded", node.output(job)
        return json.loads(node.output(job)[-1])

    (_, first_misses, first_built), second = run(), run()
    assert (first_misses, first_built > 0, second) == (1, True, [1, 0, 0])
