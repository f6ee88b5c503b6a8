"""Without a daemon, `gpulayer doctor --gpus` writes a report that can be replayed as a recorded host."""

import getpass
import json
import os
import re
import socket
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from gpulayer.optional.doctor.local_report import NAME
from gpulayer.runtime.accelerators.kfd import read_kfd
from gpulayer.runtime.accelerators.nvml import read_once
from tests.fakes.kfd import FakeKfd
from tests.fakes.nvml import FakeNvml
from tests.fakes.recordings import replay_nvidia, replay_xml, unpack_rows, unpack_tree

SECONDS_MAX = 30
UNREACHABLE = 3


@pytest.fixture
def report_on(make_daemon):
    def report(env, *options):
        host = make_daemon(env=env)  # it is not started
        done = host.cli("doctor", "--gpus", *options)
        assert (done.returncode, f"wrote {host.home / NAME}" in done.stderr) == (UNREACHABLE, True), done.stderr
        return (host.home / NAME).read_text()

    return report


def as_seen(nvml):
    """Return what a daemon would read from the driver, without the ids that a report leaves out."""
    reading = read_once(SECONDS_MAX, environment=os.environ | nvml.env())
    if not hasattr(reading, "devices"):
        return reading
    devices = [replace(each, uuid="", parent=bool(each.parent)) for each in reading.devices]
    return replace(reading, devices=devices)


def replayed(report, tmp_path):
    return replay_xml(ElementTree.fromstring(report), tmp_path / "replayed", os.getpid)


def test_a_report_replays_the_answers_and_errors_of_the_driver(report_on, tmp_path):
    nvml = FakeNvml(tmp_path, gpus=5)
    nvml.processes(0, {os.getpid(): 4000})
    nvml.ecc_errors(1, 2)
    nvml.fault(2, "lost")
    nvml.fell_off(3)
    nvml.split(4, 2)
    report = report_on(nvml.env())

    assert as_seen(replayed(report, tmp_path)) == as_seen(nvml)
    assert '<nvml_error function="nvmlDeviceGetName" code="15">' in report
    for private in (socket.gethostname(), getpass.getuser(), str(tmp_path), str(os.getpid()), *nvml.uuids):
        assert not re.search(rf"(?<!\w){re.escape(private)}(?!\w| MiB)", report), private


@pytest.mark.full
@pytest.mark.parametrize("name", ["nvidia/qx-h100.xml", "exporter/h200-mig__590.48.01.txt:load"])
def test_the_report_of_a_recorded_host_is_that_host_again(report_on, tmp_path, name):
    nvml = replay_nvidia(name, tmp_path, os.getpid)
    assert as_seen(replayed(report_on(nvml.env()), tmp_path)) == as_seen(nvml)


def test_a_driver_that_does_not_start_is_replayed(report_on, tmp_path):
    nvml = FakeNvml(tmp_path)
    nvml.init_fails("version_mismatch")
    assert as_seen(replayed(report_on(nvml.env()), tmp_path)) == as_seen(nvml)


@pytest.mark.full
@pytest.mark.parametrize(("action", "end"), [("hang", "hang"), ("crash", "exit status -11")])
def test_a_call_that_does_not_return_is_named(report_on, tmp_path, action, end):
    nvml = FakeNvml(tmp_path)
    nvml.gpus[0].model = r"bad\x01<name>"
    nvml.on("nvmlDeviceGetMemoryInfo", action, gpu=1)
    first, second = ElementTree.fromstring(report_on(nvml.env(), "--timeout", "8s")).findall("gpu")
    assert first.findtext("product_name") == "bad?<name>"
    assert second.find("unanswered").attrib == {"function": "nvmlDeviceGetMemoryInfo", "end": end}


@pytest.mark.full
def test_the_report_of_an_amd_host_has_its_topology(report_on, tmp_path):
    def models_in(name):
        kfd = FakeKfd(tmp_path / f"host-{name}")
        kfd.adopt(tmp_path / name)
        return kfd, [(each.model, each.memory_mib) for each in read_kfd(kfd.root).devices]

    unpack_tree("amd/mi308x-kfd-topology.tsv", tmp_path / "first")
    kfd, models = models_in("first")
    unpack_rows(ElementTree.fromstring(report_on(kfd.env())).findtext("kfd_topology"), tmp_path / "second")
    assert (len(models), models_in("second")[1]) == (32, models)


def test_a_script_still_gets_its_error_and_no_file_is_overwritten(make_daemon, tmp_path):
    host = make_daemon(env={"TMPDIR": str(tmp_path)})
    (host.home / NAME).write_text("mine")
    done = host.cli("doctor", "--gpus", "--json")
    error = json.loads(done.stderr.splitlines()[-1])
    assert (done.returncode, done.stdout, error["code"]) == (UNREACHABLE, "", "unreachable")
    assert (host.home / NAME).read_text() == "mine"
    (report,) = tmp_path.glob("gpulayer-gpu-report-*.xml")
    assert str(report) in done.stderr

    # This host's drivers say nothing about another machine.
    assert "wrote" not in host.cli("doctor", "--gpus", "--url", "http://127.0.0.1:1").stderr
