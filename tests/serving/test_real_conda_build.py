"""conda-forge's real CUDA builds of llama.cpp, with the fake driver. No CUDA kernel runs here."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

import pytest
import trio

import gpulayer
from gpulayer.core.replica.start_errors import next_step
from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.llama_conda import ARCHITECTURES_FOR_ALL_CARDS, FOR_ALL_CARDS, NEWEST
from gpulayer.model.serving.plan_record import CpuSize
from gpulayer.model.serving.stand_in import stand_in_spec
from gpulayer.runtime.host.software import ARCHITECTURE, find_uv
from gpulayer.runtime.weights.conda_builds import install, installed_title
from gpulayer.wire.api.job_spec import spec_from_json
from tests.accounts import open_directory
from tests.cache import CACHE
from tests.core.serving.sizes import gpus, sized
from tests.fakes.hub import gguf
from tests.fakes.nvml import FakeNvml
from tests.integration.daemon import Daemon, wait_for
from tests.serving import random_gguf
from tests.serving.models import ask
from tests.serving.planned_llama import facts_of, running

pytestmark = [pytest.mark.full, pytest.mark.skipif(ARCHITECTURE != "x64", reason="needs x86-64")]
INSTALL_SECONDS_MAX = 900
NOBODY = 65534
CPU_SIZE = CpuSize(context=4096, memory_mib=1024)


def as_nobody(home):
    """Return a gpulayer that nobody may run, although this interpreter and this clone may be private."""
    if not (python := shutil.which(f"python3.{sys.version_info.minor}", path="/usr/bin:/usr/local/bin")):
        pytest.skip("needs this version of Python under /usr")
    shutil.copytree(sysconfig.get_path("purelib"), home / "packages", copy_function=shutil.copy, symlinks=True)
    shutil.copytree(Path(gpulayer.__file__).parent, home / "packages/gpulayer", dirs_exist_ok=True)
    shutil.copy(find_uv(os.environ), home)
    account = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
    variables = (f"PYTHONPATH={home}/packages", f"PATH={home}:/usr/bin:/bin", f"HOME={home}")
    return [*account, "env", *variables, str(python), "-m", "gpulayer"]


@pytest.mark.root
def test_an_ordinary_account_without_docker_or_vulkan_gets_the_real_build():
    with open_directory() as home:
        nvml = FakeNvml(home, gpus=0).add_runtime()
        nvml.add(model="NVIDIA GeForce RTX 4090", memory_mib=24564)[0].compute_capability = "8.9"
        nvml.write()
        (home / "x.gguf").write_bytes(gguf())
        node = Daemon(home / "node", env=nvml.env(), command=as_nobody(home))
        del node.env["CONDA_CHANNEL_ALIAS"]
        subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", home], check=True)
        try:
            node.start()
            wait_for(lambda: node.call("GET", "/v1/nodes")[0]["devices"])
            command = [*node.command, "serve", home / "x.gguf", "--gpus", "1"]
            env = node.env | {"GPULAYER_DATA_DIR": str(node.data_dir)}
            served = subprocess.run(command, env=env, capture_output=True, text=True, timeout=INSTALL_SECONDS_MAX)
            # NVIDIA's real runtime refuses the fake driver. So the server lists no GPU, and the launcher stops there.
            assert "(from conda-forge) on" in served.stderr
            assert (served.returncode, "No devices were found" in served.stderr) == (1, True), served.stderr
            assert "runs on the CPU" not in served.stderr
            status = node.cli("job", "status", "x").stdout
            assert re.search(r"started with: llama\.cpp b\d+ for CUDA 12", status)
        finally:
            node.end()


@pytest.fixture(scope="module", params=[NEWEST[-1], FOR_ALL_CARDS], ids=["newest", "for-all-cards"])
def installed(request):
    """The directory of a real installation, which is kept for later runs."""
    directory = CACHE / f"llama-conda-{request.param.number or 'newest'}"
    if not installed_title(directory):
        env = {name: value for name, value in os.environ.items() if name != "CONDA_CHANNEL_ALIAS"}
        trio.run(install, request.param, directory, env, time.monotonic_ns)
    return directory


@pytest.fixture
def launcher(installed, tmp_path, monkeypatch):
    """Without an assigned GPU, the launcher starts the real server, which then computes on the CPU."""
    for name, value in FakeNvml(tmp_path).add_runtime().env().items():
        monkeypatch.setenv(name, value)
    return installed / "bin/llama-server"


def output_of(*command):
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60).stdout


def test_the_build_has_every_option_and_variable_of_our_plans(launcher):
    engine = BUILT_IN["llama.cpp"]
    templates = [getattr(engine, each) for each in engine.__struct_fields__ if each.endswith("_arguments")]
    templates += [engine.command, engine.context_option, *engine.tasks.values()]
    stand_in = stand_in_spec(spec_from_json({"kind": "service", "command": ["sh"]}), CPU_SIZE, node="n", threads=1)
    options = set(re.findall(r"--[a-z-]+", " ".join([*templates, *stand_in.argv]))) - engine.option_variables.keys()
    variables = {*engine.option_variables.values(), *engine.env, "LLAMA_ARG_N_GPU_LAYERS", "LLAMA_ARG_JINJA"}
    lacking = (options | variables) - set(re.findall(r"[\w-]+", output_of(launcher, "--help")))
    # The planner knows that build 6800 does not spill, and its cache is not unified unless it is told so.
    is_old = f"b{FOR_ALL_CARDS.number} " in installed_title(launcher.parents[1])
    assert lacking == ({"LLAMA_ARG_FIT", "LLAMA_ARG_KV_UNIFIED"} if is_old else set())


@pytest.mark.parametrize("gpus_milli", [None, 500], ids=["whole", "share"])
def test_the_build_answers_with_the_plan_for_a_gpu(launcher, tmp_path, gpus_milli):
    facts = facts_of(random_gguf.write(tmp_path / "m.gguf", "llama", context_length=4096))
    with running(sized(facts, gpus(1, 24), gpus_milli=gpus_milli), tmp_path, program=launcher) as endpoint:
        body = json.dumps({"prompt": [10] * 8, "n_predict": 4, "ignore_eos": True, "grammar": 'root ::= "aaaaaaaa"'})
        status, answer = ask(endpoint, "/completion", body)
    assert (status, answer.get("tokens_predicted")) == (200, 4), answer


def test_a_model_or_an_option_that_is_too_new_names_the_build(launcher, tmp_path):
    (tmp_path / "x.gguf").write_bytes(gguf("invented"))
    title = installed_title(launcher.parents[1])
    of_model = output_of(launcher, "--model", tmp_path / "x.gguf", "--port", "0").splitlines()
    assert next_step(of_model, is_model=True).startswith(f"the model is too new for {title}")
    assert next_step(output_of(launcher, "--invented").splitlines(), is_model=True).startswith(f"{title}, lacks")


def test_the_build_has_the_code_and_the_architectures_that_the_planner_assumes(launcher, tmp_path):
    (tmp_path / "x.gguf").write_bytes(gguf())
    output = output_of(launcher, "--model", tmp_path / "x.gguf", "--port", "0", "--log-verbosity", "4")
    compiled_for = {int(each) for each in re.search(r"ARCHS = ([\d,]+)", output)[1].split(",")}
    if f"b{FOR_ALL_CARDS.number} " not in output:
        assert compiled_for >= {800, 860, 890, 1200}
        return
    assert compiled_for >= {500, 610, 700, 750, 800, 860, 890, 900}
    library = (launcher.parents[1] / "conda/lib/libllama.so").read_bytes()
    assert [each for each in ARCHITECTURES_FOR_ALL_CARDS if f"{each}\0".encode() not in library] == []
