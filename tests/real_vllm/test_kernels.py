"""What the pinned vLLM releases need from a driver and a host, by their real wheels."""

import os
import subprocess

import pytest

from gpulayer.core.replica.start_errors import start_error
from gpulayer.core.serving.backends import PTX_CUDA
from gpulayer.core.serving.command import Part
from gpulayer.core.serving.plan import ModelOrder, plan_for
from gpulayer.core.serving.probe import command_for
from gpulayer.model.nodes.node import Accelerator, Capabilities, Node
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.wire.api.job_spec import spec_from_json
from tests.real_vllm.kernels import modules_of, ptx_needed
from tests.real_vllm.process import python_of

pytestmark = pytest.mark.full


def environment_of(version):
    prefix = python_of(version).parents[1]
    if not (prefix / "kernel-packages").exists():
        pytest.skip(f"vLLM {version} is not installed; .ci/run full installs it")
    return prefix


def planned(capability, cuda):
    gpu = Accelerator(
        uuid="g", kind="cuda", vendor="nvidia", model="G", memory_mib=32000, compute_capability=capability
    )
    has = Capabilities(accelerators=(gpu,), cpus_milli=8000, memory_mib=65536, drivers=(("cuda", cuda),))
    node = Node(id="n", name="n", capabilities=has, advertise="", admitted_at_utc=0)
    facts = ModelFacts(
        format="safetensors", task="chat", architecture="Qwen3ForCausalLM", shape=None, weight_bytes=2**30, patterns=()
    )
    given = spec_from_json({"kind": "service", "command": ["sh"], "gpus": 1})
    return plan_for(ModelOrder(Part("m", "hf://org/m", facts), (), None, (), given, is_sized=True), [node]).job


def test_a_card_that_would_need_newer_ptx_gets_the_portable_backend():
    library = next(environment_of("0.36.0").glob("lib/*/site-packages/vllm/vllm_flash_attn/_vllm_fa2_C*.so"))
    modules = list(modules_of(library))
    # PTX 9.N came with CUDA 13.N.
    assert ptx_needed(modules, 120) == {(9, int(PTX_CUDA["0.36.0"].removeprefix("13.")))}
    for capability in (80, 86, 89, 120, 121):
        is_portable = "TRITON_ATTN" in planned(str(capability / 10), "13.0")["command"]
        assert is_portable == bool(ptx_needed(modules, capability))
        assert "TRITON_ATTN" not in planned(str(capability / 10), "13.2")["command"]


def test_the_portable_backends_exist(vllm):
    for name in ("TRITON_ATTN", "TRITON_MLA"):
        words = ["serve", "m", "--attention-backend", name, "--mm-encoder-attn-backend", "TRITON_ATTN"]
        assert vllm.call("backends", words) == [name, "TRITON_ATTN"]


@pytest.mark.parametrize(
    ("version", "fault"), [("0.32.0", "a library does not load"), ("0.36.0", "its PyTorch is built for CPUs")]
)
def test_the_probe_finds_a_torchcodec_for_another_cuda_only_where_that_is_fatal(version, fault, tmp_path):
    prefix = environment_of(version)
    env = {"PATH": os.defpath, "HOME": tmp_path, "GPULAYER_WEIGHTS": prefix, "PYTHONPATH": prefix / "torchcodec"}
    done = subprocess.run(command_for("vllm"), env=env, capture_output=True, text=True, timeout=300)
    if "Found no NVIDIA driver" in done.stderr:
        pytest.skip("needs PyTorch's CPU build, with which this torchcodec does not match")
    assert start_error(done.stderr.splitlines()).cause.fault.text == fault


@pytest.mark.parametrize("version", PTX_CUDA)
def test_the_hosts_nvcc_is_used_only_if_the_user_names_it(version, tmp_path):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/nvcc").touch(0o755)
    exports = planned("9.0", "13.0")["command"][2].partition("exec vllm")[0]
    script = f"{exports} python -c 'from vllm.utils.flashinfer import has_flashinfer as has; print(has())'"
    env = {"PATH": f"{tmp_path}/bin:{os.defpath}", "HOME": tmp_path, "GPULAYER_WEIGHTS_1": environment_of(version)}
    for more, compiles in (({}, "False"), ({"CUDA_HOME": tmp_path}, "True")):
        assert subprocess.check_output(["sh", "-c", script], env=env | more, text=True).split()[-1] == compiles
