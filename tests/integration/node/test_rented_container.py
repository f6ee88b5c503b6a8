"""The documented recipe works in a container with Docker's default capabilities, no systemd and read-only cgroups."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.accounts import require_mount_namespaces
from tests.configs import clean_environment
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import SECONDS_MAX

PAGE = Path(__file__).parents[3] / "docs/operate/install.md"
CAPABILITIES = "chown,dac_override,fowner,fsetid,kill,setgid,setuid,setpcap,net_bind_service,net_raw,sys_chroot,mknod"
# The namespaces end with their first process, and take every other process with them.
CONTAINER = f"""set -e
ip link set lo up
for directory in /run /var/lib /var/log /sys/fs/cgroup; do mount -t tmpfs tmpfs $directory; done
mount -o remount,ro /sys/fs/cgroup
exec setpriv --bounding-set=-all,+{CAPABILITIES.replace(",", ",+")} sh -ec "$0"
"""
USE = """
gpulayer submit --service --name web --gpus 1 -- sh -c 'exec python3 -m http.server $PORT --bind $HOST' >&2
gpulayer job status web --json >before.json
kill -9 $(cat /var/lib/gpulayer/lock)
until gpulayer job status web --json >after.json && grep -q '"ready"' after.json; do sleep 0.5; done
gpulayer submit -- sh -c 'echo "$NCCL_DEBUG,$PROVIDER_API_KEY"' >env.txt
gpulayer doctor --json >doctor.json
gpulayer doctor --gpus --json >gpus.json
"""


@pytest.mark.full
def test_the_recipe_for_a_rented_container(tmp_path):
    require_mount_namespaces()
    recipe = re.search(r"## A rented container\n.*?```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    env = clean_environment() | FakeNvml(tmp_path).add_runtime().env()
    env |= {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "NCCL_DEBUG": "WARN",
        "PROVIDER_API_KEY": "k",
    }
    command = [
        "unshare",
        "--net",
        "--mount",
        "--pid",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-c",
        CONTAINER,
        recipe + USE,
    ]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=3 * SECONDS_MAX)
    assert done.returncode == 0, done.stderr
    before, after, doctor, gpus = (
        json.loads((tmp_path / f"{name}.json").read_text()) for name in ("before", "after", "doctor", "gpus")
    )
    assert before["replicas"][0]["pid"] == after["replicas"][0]["pid"]
    assert (tmp_path / "env.txt").read_text() == "WARN,\n"
    (text,) = (each["text"] for each in doctor["findings"] if each["check"] == "host")
    assert all(feature in text for feature in ("systemd", "accounts", "limits", "gpu_isolation", "--image"))
    assert "gpulayer systemd" not in json.dumps([each for each in doctor["findings"] if each["status"] == "warning"])
    assert sorted(each["status"] for each in gpus["findings"] if each["check"] == "gpu") == ["ok", "skipped"]
