"""The checks of `gpulayer doctor`."""

import json
import resource
import subprocess
import sys

import pytest
from msgspec.structs import replace

from gpulayer.runtime.accelerators.survey import DriverQuery, survey
from gpulayer.runtime.host import diagnosis, environments
from gpulayer.runtime.host.detect import detect_host
from tests.configs import clean_environment
from tests.wording import pin


def peer(name, **results):
    passed = {"error": None, "peer_tcp": True, "peer_udp": True, "service_ports": True, "clock_offset_seconds": 0.0}
    return {"node": name, **passed, **results}


def summary(findings):
    return "\n".join(f"{each.status}: {each.text}; {each.hint}" for each in findings)


def test_without_a_daemon_it_checks_the_host_and_skips_the_network(tmp_path):
    (tmp_path / "file").touch()
    command = [sys.executable, "-m", "gpulayer", "doctor", "--json", "--config", "/dev/null", "--data-dir"]
    done = subprocess.run([*command, tmp_path / "file"], capture_output=True, env=clean_environment(), timeout=60)
    statuses = {each["check"]: each["status"] for each in json.loads(done.stdout)["findings"]}
    statuses.pop("host", None)  # only in a container, under SELinux, or for a user without lingering
    assert list(statuses) == ["daemon", "driver", "serve", "accounts", "cgroups", "limits", "disk", "clock", "network"]
    assert (done.returncode, statuses["disk"], statuses["network"]) == (1, "error", "skipped")


def test_only_an_nvswitch_host_needs_the_fabric_manager(tmp_path):
    (tmp_path / "driver/nvidia-nvswitch/devices").mkdir(parents=True)
    assert not list(diagnosis.check_fabric_manager(tmp_path))
    (tmp_path / "driver/nvidia-nvswitch/devices/0000:05:00.0").mkdir()
    assert [each.status for each in diagnosis.check_fabric_manager(tmp_path)] == ["warning"]
    (tmp_path / "7").mkdir()
    (tmp_path / "7/comm").write_text("nv-fabricmanage\n")
    assert not list(diagnosis.check_fabric_manager(tmp_path))


def test_the_limits_are_those_of_the_given_process(tmp_path):
    (tmp_path / "dev/infiniband/uverbs0").mkdir(parents=True)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (100, 200))
        resource.prlimit(process.pid, resource.RLIMIT_MEMLOCK, (0, 0))
        files, locked, *_ = diagnosis.check_limits(process.pid, tmp_path)
        without_rdma = list(diagnosis.check_limits(process.pid, tmp_path / "none"))
    assert locked not in without_rdma
    assert "200" in files.text
    assert "LimitNOFILE" in files.hint
    assert "LimitMEMLOCK" in locked.hint


@pytest.mark.parametrize(("free_mib", "status"), [(10, "error"), (500, "warning")])
def test_little_disk_space_is_reported(tmp_path, free_mib, status):
    (finding,) = diagnosis.check_disk(replace(detect_host(tmp_path), disk_free_mib=free_mib), 64)
    assert finding.status == status


def test_the_innermost_and_latest_mount_decides_the_file_system():
    mounts = [("/", "ext4"), ("/my\\040home", "xfs"), ("/my\\040home", "nfs4"), ("/my", "tmpfs")]
    mountinfo = "".join(f"1 0 0:1 / {point} rw - {kind} source rw\n" for point, kind in mounts)
    assert [diagnosis.file_system_of(path, mountinfo) for path in ("/my home/a", "/myself")] == ["nfs4", "ext4"]


@pytest.mark.parametrize(("vendor", "status"), [("0x10de", "warning"), ("0x1002", "warning"), ("0x8086", "skipped")])
def test_a_missing_driver_is_a_warning_only_on_a_host_with_a_supported_gpu(tmp_path, vendor, status):
    found = survey(DriverQuery(), data_dir=tmp_path, declared=(), excluded=(), foreign_processes="skip")
    card = tmp_path / "sys/bus/pci/devices/0000:3b:00.0"
    card.mkdir(parents=True)
    (card / "vendor").write_text(vendor)
    (card / "class").write_text("0x030000")
    assert [each.status for each in diagnosis.check_driver(found, str(tmp_path))] == [status]


def test_the_largest_clock_offset_is_reported():
    (finding,) = diagnosis.check_clock([peer("n1"), peer("n2", clock_offset_seconds=90.0)])
    assert finding.status == "warning"
    pin(finding.text)


def test_network_findings_name_the_nodes_and_the_ports():
    silent = peer("n3", error="no response within 6s", peer_tcp=None, peer_udp=None, service_ports=None)
    report = {
        "address": "10.0.0.5:7451",
        "service_ports": "20000-29999",
        "peers": [peer("n1"), peer("n2", peer_udp=False), silent],
    }
    findings = list(diagnosis.check_network(report))
    assert [each.status for each in findings] == ["ok", "error", "ok", "warning"]
    pin(summary(findings))


def test_a_user_whose_shared_memory_logind_deletes_is_warned(tmp_path):
    def warns(*paths, text=""):
        for path in paths:
            (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / path).write_text(text)
        return [bool(list(environments.check_shared_memory(uid, tmp_path))) for uid in (0, 65534)]

    assert warns() == [False, False]
    assert warns("run/systemd/users/1", "etc/systemd/logind.conf", text="#RemoveIPC=no") == [False, True]
    assert warns("etc/systemd/logind.conf.d/ipc.conf", text="RemoveIPC = no") == [False, False]
    assert warns("etc/systemd/logind.conf.d/later.conf", text="RemoveIPC=yes") == [False, True]
    assert warns("var/lib/systemd/linger/nobody") == [False, False]


def test_selinux_is_reported_only_for_a_program_in_a_home_directory(tmp_path):
    (enforce := tmp_path / "sys/fs/selinux/enforce").parent.mkdir(parents=True)
    for mode, expected in (("0", [0, 0]), ("1", [1, 0])):
        enforce.write_text(mode)
        paths = ("/home/a/venv/bin/gpulayer", "/usr/local/bin/gpulayer")
        assert [len(list(environments.check_selinux(path, tmp_path))) for path in paths] == expected


def test_every_peer_that_could_not_run_the_network_test_is_named_unless_it_is_switched_off():
    untested = {"error": "no response within 6s", "peer_tcp": None, "peer_udp": None, "service_ports": None}
    names = [f"n{number:02}" for number in range(diagnosis.NAMES_MAX + 2)]
    report = {"address": "10.0.0.5:7451", "service_ports": "", "peers": [peer(name, **untested) for name in names]}
    findings = diagnosis.check_network(report, [{"name": names[0], "conditions": ["shut_down"]}])
    assert [each.text.split()[0] for each in findings] == names[1:]
