"""Reboots and power cuts lose no work. All tests share one host, because a boot takes minutes."""

import pytest

from tests.whole_host.machine import Machine, until

pytestmark = pytest.mark.full

# Its save takes longer than the unit's TimeoutStopSec.
TRAINING = """
save() {
  echo term >> ck/signals
  sleep 35
  echo saved >> /mnt/second-disk/own/saves && echo saved >> /mnt/nfs/own/saves && echo saved >> ck/saves
  exit 143
}
trap save TERM
echo $(cat ck/signals ck/saves 2>/dev/null) started
while true; do sleep 2; done
"""
NOTEBOOK = "echo edit >> notes; sync notes; ls /mnt/nfs/own/present >> seen 2>&1; exec sleep 9999"


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    machine = Machine(tmp_path_factory.mktemp("host"))
    try:
        yield machine
    finally:
        machine.cut_power()


@pytest.fixture(scope="module")
def host(machine):
    machine.power_on()
    machine.sh("gpulayer systemd --run-as worker && systemctl daemon-reload && systemctl enable --now gpulayer")
    machine.sh("install -d -o worker -m 700 /srv/nfs/own /mnt/second-disk/own && touch /srv/nfs/own/present")
    machine.sh("mkdir code && echo original > code/notes && sync")
    return machine


def test_a_job_writes_to_nfs_with_root_squash(host):
    assert host.sh("ls /mnt/nfs/own 2>&1", check=False).endswith("Permission denied\n")

    host.submit("--name squashed --workdir /mnt/nfs/own", "echo result > out")

    assert host.sh("gpulayer job cp squashed:out fetched && cat fetched") == "result\n"


def test_the_kernel_enforces_the_limits(host):
    script = "cd /sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup); cat cpu.max pids.max; exec tail /dev/zero"
    output = host.submit("--name greedy --memory-limit 64MiB --cpu-limit 0.5 --pids-limit 20", script, check=False)

    assert output.split() == ["50000", "100000", "20"]
    assert host.job("greedy")["reason"]["code"] == "out_of_memory"


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_reboot_lets_jobs_save_and_undoes_no_edit(host, number):
    host.sh("rm -f /srv/nfs/own/saves /mnt/second-disk/own/saves")
    host.submit("--name notebook --service --no-port --bundle code", NOTEBOOK)
    # A limit puts the job outside the unit's cgroup.
    limit = "--memory-limit 200MiB" if number == 2 else ""
    host.submit(f"--name train --detach --checkpoint ck --stop-grace 2m {limit}", TRAINING)
    until(lambda: "started" in host.sh("gpulayer job logs train"))
    if number == 3:
        pid = host.job("train")["replicas"][0]["pid"]
        host.sh("systemctl restart gpulayer")
        assert host.job("train")["replicas"][0]["pid"] == pid

    host.reboot()

    assert host.sh("cat /srv/nfs/own/saves /mnt/second-disk/own/saves").split() == ["saved", "saved"]
    until(lambda: "term saved started" in host.sh("gpulayer job logs train").splitlines(), lambda: host.job("train"))
    assert "shutdown" in host.job("train")["interruptions"][0]["text"]
    until(lambda: host.job("notebook")["ready"])
    files = host.sh("gpulayer job exec notebook -- cat notes seen")
    assert files.split() == ["original", "edit", "edit", "/mnt/nfs/own/present", "/mnt/nfs/own/present"]
    host.sh("gpulayer job cancel --force --wait 2m train && gpulayer job cancel --wait 2m notebook")


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_power_cut_after_a_success_loses_no_byte(host, number):
    script = "mkdir out; head -c 30M /dev/zero | tr -c x x > out/model; echo 0.9 > metrics; cksum out/model metrics"
    sums = host.submit(f"--name cut-{number}", script)
    host.cut_power()
    host.power_on()

    assert host.job(f"cut-{number}")["state"] == "succeeded"
    assert "31457280 out/model" in sums
    assert host.sh(f"cd $(mktemp -d) && gpulayer job cp cut-{number}:. . && cksum out/model metrics") == sums
    assert sums in host.sh(f"gpulayer job logs cut-{number}")
