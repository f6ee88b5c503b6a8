"""`gpulayer doctor` judges hosts that the test machine is not: with broken GPUs, network disks or closed devices."""

import os
from types import SimpleNamespace

import pytest

from gpulayer.model.nodes.node import Accelerator
from gpulayer.runtime.accelerators.survey import Survey, SurveyedDevice
from gpulayer.runtime.host import diagnosis
from gpulayer.runtime.process import account_lookup


def found(findings):
    return [(each.status, each.text) for each in findings]


def gpu(uuid, state, why_not=""):
    device = Accelerator(uuid=uuid, kind="cuda", vendor="nvidia", model="H100", memory_mib=81559, source="nvml")
    return SurveyedDevice(device=device, state=state, usable_milli=0, why_not=why_not)


ONE_GPU = ("ok", "1 GPU, nvidia 580.1")
FALLEN = ("error", "GPU-b is unhealthy: it has fallen off the bus")


@pytest.mark.parametrize(
    ("devices", "gpu_detect", "undetected", "expected"),
    [
        ([], "error", ["NVML failed"], [("error", "NVML failed")]),
        ([gpu("GPU-a", "in_use")], "ok", ["one card has no driver"], [("warning", "one card has no driver"), ONE_GPU]),
        ([gpu("GPU-a", "usable"), gpu("GPU-b", "unhealthy", "it has fallen off the bus")], "ok", [], [FALLEN, ONE_GPU]),
        (
            [gpu("GPU-b", "unhealthy", "it has fallen off the bus")],
            "ok",
            [],
            [FALLEN, ("warning", "no usable GPU, so only CPU jobs can run; it has fallen off the bus")],
        ),
    ],
)
def test_each_broken_gpu_is_named_beside_those_that_work(tmp_path, devices, gpu_detect, undetected, expected):
    survey = Survey(
        node_id="n1",
        devices=tuple(devices),
        gpu_detect=gpu_detect,
        drivers=(("nvidia", "580.1"),),
        undetected=tuple(undetected),
        warnings=(),
    )
    assert found(diagnosis.check_driver(survey, str(tmp_path))) == expected


@pytest.mark.parametrize(
    ("kind", "free_mib", "status", "problem"),
    [
        ("ext4", 2048, "ok", ""),
        ("ext4", 2047, "error", ""),
        ("nfs4", 4096, "warning", ": the daemon needs reliable locks and a fast fsync"),
        ("fuse.sshfs", 4096, "warning", ": the daemon needs reliable locks and a fast fsync"),
        ("tmpfs", 4096, "warning", ": a reboot erases the node and its jobs"),
    ],
)
def test_the_data_directory_needs_room_on_a_lasting_local_disk(tmp_path, monkeypatch, kind, free_mib, status, problem):
    monkeypatch.setattr(diagnosis, "_read", lambda _: f"1 0 8:1 / / rw - {kind} disk rw\n")
    host = SimpleNamespace(disk_path=str(tmp_path), disk_free_mib=free_mib)
    [(found_status, text)] = found(diagnosis.check_disk(host, 2048))
    assert (found_status, text.partition(" free ")[2]) == (status, f"at {tmp_path} ({kind}){problem}")


@pytest.mark.parametrize(
    ("mode", "is_in_group", "may_open"),
    [(0o666, False, True), (0o660, True, True), (0o660, False, False), (0o640, True, False)],
)
def test_the_jobs_account_must_be_able_to_write_to_the_gpus(tmp_path, monkeypatch, mode, is_in_group, may_open):
    device = tmp_path / "nvidia0"
    device.touch()
    device.chmod(mode)
    account = SimpleNamespace(name="jobs", groups=(device.stat().st_gid,) if is_in_group else ())
    monkeypatch.setattr(account_lookup, "switch_error", lambda: "")
    monkeypatch.setattr(account_lookup, "account_of", lambda *_: account)
    works = ("ok", "jobs of the roles admin and submit run as jobs")
    expected = works if may_open else ("warning", f"jobs cannot open {device}")
    assert found(diagnosis.check_accounts(account_lookup.AccountSettings(run_as="jobs"), tmp_path)) == [expected]


def test_a_daemon_that_cannot_switch_to_its_jobs_account_has_an_error(monkeypatch):
    monkeypatch.setattr(account_lookup, "switch_error", lambda: "it is not root")
    findings = diagnosis.check_accounts(account_lookup.AccountSettings(run_as="jobs"))
    assert found(findings) == [("error", "jobs cannot start as jobs: it is not root")]


@pytest.mark.parametrize(("tasks", "is_enough"), [("8191", False), ("8192", True), ("max", True)])
def test_the_limit_of_a_parent_cgroup_counts_for_all_jobs(tmp_path, monkeypatch, tasks, is_enough):
    files = {
        f"/proc/{os.getpid()}/cgroup": "0::/lab.slice/gpulayer.service\n",
        "/sys/fs/cgroup//lab.slice/pids.max": tasks,
        "/sys/fs/cgroup//lab.slice/gpulayer.service/pids.max": "100000",
    }
    monkeypatch.setattr(diagnosis, "_read", lambda path: files.get(path, ""))
    [finding] = diagnosis.check_limits(os.getpid(), tmp_path)
    if is_enough:
        assert finding.status == "ok"
    else:
        assert finding.text == "all jobs together can have only 8191 processes and threads"
        assert finding.hint.startswith("the unit's TasksMax is capped")


@pytest.mark.parametrize(("lost", "statuses"), [("gpu1", ["error"]), ("gpu2", ["warning"])])
def test_a_lost_address_is_blamed_instead_of_the_firewalls(lost, statuses):
    failed = {"node": "gpu2", "error": None, "peer_tcp": False, "peer_udp": False, "service_ports": False}
    report = {"node": "gpu1", "address": "10.0.0.1:7001", "service_ports": "20000-20999", "peers": [failed]}
    nodes = [{"name": lost, "address": "10.0.0.9", "conditions": ["address_lost"]}]
    findings = found(diagnosis.check_network(report, nodes))
    assert [status for status, _ in findings] == statuses
    assert "10.0.0.9" in findings[0][1]
