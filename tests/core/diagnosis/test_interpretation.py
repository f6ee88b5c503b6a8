"""The facts of the probes become findings with a cause, and a report loses its host names."""

import pytest

from gpulayer.core.diagnosis.facts import read_facts
from gpulayer.core.diagnosis.gpu import GpuFacts, failure_of, slow_ones
from gpulayer.core.diagnosis.network import NetworkFacts, RdmaPort, network_findings
from gpulayer.optional.doctor.anonymity import anonymizer


def test_a_drivers_own_output_does_not_hide_the_facts():
    lines = ['{"step": "init"}', "NVRM: oh", "[1]", '{"visible": "many"}', '{"visible": 1, "new": 2}', b"\xff"]
    assert read_facts(GpuFacts, lines) == GpuFacts(step="init", visible=1)


@pytest.mark.parametrize(("error", "fix"), [("ENOENT", "nvidia-modprobe"), ("EACCES", "group"), ("EPERM", "cgroup")])
def test_a_closed_device_file_explains_an_unknown_error(error, fix):
    facts = GpuFacts(step="init", call="cuInit", code=999, closed_files={"/dev/nvidia-uvm": error})
    assert fix in failure_of(facts, kind="cuda", uuid="GPU-a").hint


def test_a_gpu_is_slow_only_beside_faster_siblings():
    assert slow_ones({"a": 1.0}) == slow_ones({"a": 20.0, "b": 25.0}) == {}
    assert slow_ones({"a": 12.0, "b": 25.0}) == {"a": 25.0}
    assert slow_ones({"a": 12.0, "b": 24.0, "c": 26.0, "d": 25.0}) == {"a": 25.0}


def problems(*ranks):
    found = network_findings(
        [
            (f"n{rank}", NetworkFacts(**{"is_rank": True, "interface": "eth0", **each}))
            for rank, each in enumerate(ranks)
        ]
    )
    return [(node, each.status, f"{each.text}; {each.hint}") for node, each in found if each.status != "ok"]


def test_rdma_needs_an_active_port_its_device_file_and_locked_memory():
    up, down = (RdmaPort(name="mlx5_0/1", state=state, rate="200 Gb/sec") for state in ("4: ACTIVE", "2: INIT"))
    assert problems({"rdma_ports": (up,), "can_open_rdma": True}) == []
    assert "subnet manager" in problems({"rdma_ports": (down,)})[0][2]
    closed, capped = problems({"rdma_ports": (up,), "locked_bytes": 65536})
    assert ("uverbs" in closed[2], "LimitMEMLOCK" in capped[2]) == (True, True)


def test_a_failed_path_is_reported_once_at_its_target():
    ((node, status, text),) = problems({"paths": {"2": "no response"}}, {"paths": {"2": "no response"}}, {})
    assert (node, status, text.startswith("n0, n1 cannot reach")) == ("n2", "error", True)


@pytest.mark.parametrize(
    ("text", "hidden"),
    [
        ("on gpu1, gpu10 and gpu1-b", "on node-1, node-2 and gpu1-b"),
        ("gpu1: dial 10.0.0.5:443 or [fd00::1]:443", "node-1: dial [hidden]:443 or [[hidden]]:443"),
        (
            "lookup reg.example.com, https://reg/v2 or reg.lan:5000",
            "lookup [hidden], https://[hidden]/v2 or [hidden]:5000",
        ),
        ("libcuda.so.1 550.54.15 /usr/lib/libcuda.so", "libcuda.so.1 550.54.15 /usr/lib/libcuda.so"),
        ("/home/alice/venv", "/home/[hidden]/venv"),
    ],
)
def test_a_report_has_no_host_names(text, hidden):
    assert anonymizer({"gpu1": "node-1", "gpu10": "node-2"})(text) == hidden
