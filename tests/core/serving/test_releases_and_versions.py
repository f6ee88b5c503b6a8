"""Which build a host gets, with llama.cpp's releases and with a version that the user names."""

import subprocess

import pytest
from msgspec.structs import replace

from gpulayer.core.replica.start_errors import build_fault, start_error
from gpulayer.core.serving.builds import parse_engine
from gpulayer.core.serving.llama_releases import PINS, release_in
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.nodes.disk import DiskPart, DiskUse
from gpulayer.model.reasons.reason import Reason
from tests.core.serving.hosts import Host, plan

USUAL = "x64 libgomp libssl3 vulkan vulkan-nvidia"


def gguf_on(host, software=USUAL, **options):
    return plan([host.node(**dict.fromkeys(software.split(), ""))], format="gguf", **options)


@pytest.mark.parametrize(
    ("host", "options", "origin"),
    [
        (Host(glibc="2.39"), {}, "cuda-12.8-x64"),
        (Host(glibc="2.39", driver=550), {}, "vulkan-x64"),
        (Host(glibc="2.35"), {}, "vulkan-x64"),
        (Host(glibc="2.35", containers="toolkit"), {}, "server-cuda"),
        (Host(glibc="2.39", containers="toolkit"), {}, "server-cuda"),
        (Host(), {"gpus": 0}, "llama.cpp-x64"),
        (Host(glibc="2.39"), {"gpus": 0, "software": "arm64 libgomp libssl3"}, "llama.cpp-arm64"),
    ],
)
def test_a_host_gets_its_fastest_build(host, options, origin):
    job = gguf_on(host, **options).job
    assert origin in job.get("image", job["weights"][-1])
    assert "image" in job or release_in(job["weights"][-1]) in PINS


@pytest.mark.parametrize(("missing", "package"), [("libgomp", "libgomp1"), ("vulkan-nvidia", "libnvidia-gl")])
def test_a_missing_library_names_its_package(missing, package):
    with pytest.raises(Refused) as raised:
        gguf_on(Host(), USUAL.replace(missing, ""), engine="llama.cpp:release")
    assert package in raised.value.hint


@pytest.mark.parametrize("engine", ["vllm==0.99.0", "vllm==0.36.0", "sglang==2.0", "transformers==6.0.1"])
def test_a_named_version_tries_any_architecture_and_has_no_other_version_to_fall_back_to(engine):
    nodes = [Host(containers="toolkit").node()]
    unknown = {"architecture": "NewForCausalLM", "model_type": "new"}
    with pytest.raises(Refused) as raised:
        plan(nodes, described=unknown)
    assert "--engine vllm==" in raised.value.hint
    planned = plan(nodes, engine=engine, described=unknown)
    for job in (planned.job, *(other.job for other in planned.others)):
        assert engine.partition("==")[2] in job.get("image", job["weights"][-1])


@pytest.mark.parametrize("text", ["vllm==", "vllm==1.0,other==1", "vllm==1.*", "vllm>=1.0", "llama.cpp==1.0.0"])
def test_only_a_plain_version_is_accepted(text):
    with pytest.raises(InvalidRequest):
        parse_engine(text)


@pytest.mark.parametrize(
    ("quantization", "capability", "driver", "version"),
    [
        ("awq", "12.0", 580, "0.32.0"),
        ("awq", "12.0", 595, "0.36.0"),
        ("awq", "8.9", 580, "0.36.0"),
        ("", "12.0", 580, "0.36.0"),
    ],
)
def test_a_build_whose_kernels_cannot_load_goes_last(quantization, capability, driver, version):
    node = Host(driver, "4090").node()
    cards = tuple(replace(card, compute_capability=capability) for card in node.capabilities.accelerators)
    node = replace(node, capabilities=replace(node.capabilities, accelerators=cards))
    assert plan([node], described={"quantization": quantization}).version == version


@pytest.mark.parametrize(("env", "value"), [({}, "0"), ({"CUDA_HOME": "/c"}, ""), ({"VLLM_USE_DEEP_GEMM": "1"}, "1")])
def test_deep_gemm_is_off_without_a_toolkit(env, value):
    exports = plan([Host(570).node()]).job["command"][2].partition("exec vllm")[0]
    assert (
        subprocess.check_output(["sh", "-c", f'{exports} printf %s "$VLLM_USE_DEEP_GEMM"'], env=env) == value.encode()
    )


def test_an_installation_that_cannot_fit_is_refused():
    nodes = [Host().node()]
    small = DiskUse(name="data", total_mib=20480, free_mib=14336, parts=(DiskPart("other", 6144, 0),))
    with pytest.raises(Refused, match="of disk"):
        plan(nodes, disks=[small], gib=9)
    assert plan(nodes, disks=[small], gib=3)
    assert plan(nodes, disks=[replace(small, parts=(DiskPart("weights", 6144, 0),))], gib=9)
    assert plan(nodes, disks=[small, replace(small, name="weights", total_mib=10**6)], gib=9)


@pytest.mark.parametrize(
    ("software", "disk", "frees", "moves"),
    [({"in-container": ""}, "data", False, True), ({}, "data", True, True), ({}, "weights", True, False)],
)
def test_the_hint_for_a_small_disk_suits_the_host(software, disk, frees, moves):
    with pytest.raises(Refused) as raised:
        plan([Host().node(**software)], disks=[DiskUse(name=disk, total_mib=20480, free_mib=20480)])
    assert ("of disk" in raised.value.hint, "ln -s" in raised.value.hint) == (frees, moves)


def test_the_steps_for_a_volume_never_link_to_the_weights_of_another_node(tmp_path):
    with pytest.raises(Refused) as raised:
        plan([Host().node()], disks=[DiskUse(name="data", total_mib=20480, free_mib=20480)])
    steps = raised.value.hint.split("`")[1].replace("/VOLUME", str(tmp_path))
    for node in ("first", "second"):
        (tmp_path / node / "weights").mkdir(parents=True)
        (tmp_path / node / "weights" / node).touch()
        subprocess.run(["sh", "-c", steps], cwd=tmp_path / node, check=False)
    for node in ("first", "second"):
        assert [each.name for each in (tmp_path / node / "weights").iterdir()] == [node]


@pytest.mark.parametrize(
    ("code", "text", "is_replaced"),
    [
        ("exit_nonzero", "RuntimeError: never seen before", True),
        ("signal", "killed by signal 4 (SIGILL)", True),
        ("never_ready", "", True),
        ("pull_failed", "no route to host", True),
        ("exit_nonzero", "error: unrecognized arguments: --x", False),
        ("exit_nonzero", "ValueError: Free memory on device is less", False),
        ("exit_nonzero", "OSError: No space left on device", False),
        ("signal", "killed by signal 9 (SIGKILL)", False),
        ("pull_failed", "no space left on device", False),
        ("disk_full", "", False),
        ("out_of_memory", "", False),
        ("port_taken", "", False),
        ("gpu_broken", "", False),
    ],
)
def test_only_the_request_and_the_host_excuse_a_build(code, text, is_replaced):
    output = [text] if code == "exit_nonzero" else []
    assert bool(build_fault(start_error(output).cause, Reason(code=code, text=text))) == is_replaced
