"""A leader of release 0.7.0 cannot read the warning code `driver_too_old`."""

import os

import pytest

from tests.compat.release import upgrade
from tests.integration.conftest import ONE_GPU
from tests.integration.local_cluster import Hosts, once_led
from tests.integration.preempting import running

pytestmark = [pytest.mark.parametrize("version", ["0.7.0"]), pytest.mark.full]

WARNING = "CUDA initialization: The NVIDIA driver on your system is too old (found version 12040)."


@pytest.mark.parametrize("upgraded", [1, 2], ids=["leader", "follower"])
def test_a_running_job_is_warned_once_in_a_mixed_cluster(release, tmp_path, upgraded):
    hosts = Hosts(tmp_path, 2, config=ONE_GPU)
    for node in hosts.all:
        node.config_path.write_text(node.config_path.read_text().replace("GPU-a", f"GPU-{node.name}"))
        node.command = list(release.command)
    os.mkfifo(tmp_path / "go")
    with running(hosts):
        node = hosts[upgraded]
        node.kill9()  # an orderly stop could lend its vote to the other node
        upgrade(node)
        once_led(hosts.status)
        job = node.batch(["sh", "-c", f"echo '{WARNING}'; cat {tmp_path}/go"], gpus=1, node=node.name)
        assert "CUDA 12.4" in str(node.wait_job(job, lambda status: status["warnings"])["warnings"])
        (tmp_path / "go").write_text("")
        status = node.wait_ended(job)
        assert (status["state"], len(status["warnings"])) == ("succeeded", 1)
