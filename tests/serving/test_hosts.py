"""`serve` and `doctor` on hosts with an older driver, without a compiler, or with a private Python. NVML is a fake."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

import gpulayer as gl
from gpulayer.core.serving.environments import ENVIRONMENTS, TRANSFORMERS, VLLM
from gpulayer.runtime.host.software import detect_software
from tests.accounts import Accounts, open_directory
from tests.containers.conftest import site  # noqa: F401
from tests.fakes.hub import FakeHub, chat_model, gguf
from tests.fakes.nvml import FakeNvml, locks_of_fakes  # noqa: F401
from tests.gateway.harness import request
from tests.house import engine_locks
from tests.integration.daemon import Daemon, wait_for
from tests.integration.traffic import gateway_port


@pytest.fixture
def hub():
    with closing(FakeHub()) as hub:
        hub.add("org/m", chat_model())
        yield hub


def test_an_older_driver_gets_the_cuda_12_build_once_the_missing_compiler_is_installed(hub, tmp_path):
    (programs := tmp_path / "bin").mkdir()
    (programs / "sh").symlink_to(shutil.which("sh"))
    env = FakeNvml(tmp_path, gpus=1).env() | hub.env(tmp_path / "hf") | {"PATH": str(programs), "CC": ""}
    node = Daemon(tmp_path / "node", env=env)
    try:
        node.start()
        wait_for(lambda: node.call("GET", "/v1/nodes")[0]["devices"])
        with pytest.raises(gl.GpulayerError, match=r"vllm 0\.32\.0 \(from its wheels\) needs compiler") as raised:
            node.client().submit(gl.model("org/m", gpus=1))
        assert "install gcc" in raised.value.hint
        assert (node.call("GET", "/v1/jobs")["jobs"], node.client().weights()) == ([], [])
        findings = json.loads(node.cli("doctor", "--json", env={"PATH": os.environ["PATH"]}).stdout)["findings"]
        of_vllm = next(each for each in findings if each["text"].startswith("vllm"))
        assert (of_vllm["status"], "install gcc" in of_vllm["hint"]) == ("warning", True)
        waiting = node.batch(["sh", "-c", ":"], software="glibc>=2.17,compiler")
        node.wait_job(waiting, lambda job: "compiler missing on n1" in str(job))

        (programs / "gcc").symlink_to(shutil.which("gcc"))
        assert node.wait_ended(waiting)["state"] == "succeeded"
        if "python-headers" not in detect_software({}):
            pytest.skip("no Python here has its headers; install python3-dev")
        spec = node.client().plan_model(gl.model("org/m"))["spec"]
        assert (spec["cuda"], spec["compute_capability"]) == (">=12.0", ">=7.5")
        assert ("compiler" in spec["software"], "0.32.0" in spec["weights"][-1]) == (True, True)
        spec = node.client().plan_model(gl.model("org/m", compute_capability="7.0", software="glibc"))["spec"]
        assert (spec["compute_capability"], "compiler" in spec["software"]) == (">=7.5,>=7.0", True)
    finally:
        node.end()


def test_an_installed_engine_reports_its_version_and_that_of_its_cuda(tmp_path):
    packages = tmp_path / "lib/python3.12/site-packages"
    for folder in (packages / "vllm-0.32.0+cu129.dist-info", packages / "torch", tmp_path / "bin"):
        folder.mkdir(parents=True)
    # As in PyTorch's wheels.
    (packages / "torch/version.py").write_text("debug = False\ncuda: Optional[str] = '12.9'\nhip = None\n")
    (tmp_path / "bin/vllm").touch(0o755)
    found = detect_software({"PATH": str(tmp_path / "bin")})
    assert (found["vllm"], found["vllm-cuda"], "compiler" in found) == ("0.32.0", "12.9", False)


@pytest.mark.full
def test_an_account_can_run_an_environment_although_the_daemons_python_is_private():
    if not (system := shutil.which(f"python3.{sys.version_info.minor}", path="/usr/bin:/usr/local/bin")):
        pytest.skip("needs this version of Python under /usr")
    with open_directory() as home:
        (private := home / "private").mkdir(mode=0o700)
        python = shutil.copy(system, private)
        with zipfile.ZipFile(home / "tiny-1.0-py3-none-any.whl", "w") as wheel:
            wheel.writestr("tiny.py", "import os; print(os.getuid())")
            wheel.writestr("tiny-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n")
            wheel.writestr("tiny-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr("tiny-1.0.dist-info/RECORD", "")
        accounts = Accounts(home / "accounts")
        jobs = accounts.add("jobs")
        env = {
            "PYTHONPATH": os.pathsep.join((str(Path(gl.__file__).parents[1]), sysconfig.get_path("purelib"))),
            "PATH": f"{os.path.dirname(sys.executable)}:/usr/bin:/bin",
            **{"UV_FIND_LINKS": str(home), "UV_OFFLINE": "1"},
        }
        command = accounts.command([python, "-m", "gpulayer"])
        node = Daemon(home / "node", command=command, config='[supervision]\nrun_as = "jobs"\n', env=env)
        try:
            node.start()
            job = node.batch(["sh", "-c", '"$GPULAYER_WEIGHTS/bin/python" -I -m tiny'], weights=["env://tiny==1.0"])
            node.wait_ended(job)
            assert node.output(job) == [str(jobs.uid)]
        finally:
            node.end()


@pytest.mark.full
@pytest.mark.parametrize("kind", ["podman", "docker"])
def test_an_image_is_not_chosen_where_containers_get_no_gpu(site, hub, kind):  # noqa: F811
    nvml = FakeNvml(site.home, gpus=1)
    # A large host's driver lists its GPUs only after the engine has been checked.
    for function in ("nvmlInit_v2", "nvmlInitWithFlags"):
        nvml.on(function, "delay", 5000)
    node = site.node(site.engine(kind), env=nvml.env() | hub.env(site.home / "hf"))
    wait_for(lambda: node.call("GET", "/v1/nodes")[0]["containers"])
    wait_for(lambda: node.client().plan_model(gl.model("org/m"))["spec"].get("gpus"))
    assert "image" not in node.client().plan_model(gl.model("org/m"))["spec"]
    with pytest.raises(gl.GpulayerError) as raised:
        node.client().plan_model(gl.model("org/m", engine="vllm:image", gpus=1))
    assert "install the NVIDIA Container Toolkit" in raised.value.hint


@pytest.mark.full
def test_a_gguf_vision_model_starts_in_the_image_of_llama_cpp_without_any_installation(site, hub):  # noqa: F811
    hub.add("org/g", {"g-Q4_K_M.gguf": gguf(), "mmproj-F16.gguf": gguf("clip")})
    path = os.pathsep.join(each for each in os.get_exec_path() if not shutil.which("llama-server", path=each))
    node = site.node(env=hub.env(site.home / "hf") | {"PATH": path})
    wait_for(lambda: node.call("GET", "/v1/nodes")[0]["containers"])
    # No registry is in reach, so a local image has its name. Its makers put the program in /app.
    server = b"""#!/bin/sh
        test -r "$2" && test -r "$(echo "$@" | sed 's/.*--mmproj //; s/ .*//')" &&
        exec httpd -f -p "$GPULAYER_HOST:$GPULAYER_PORT" -h /www"""
    image = node.client().plan_model(gl.model("org/g"))["spec"]["image"]
    node.engine.build(image, files={"app/llama-server": server, "www/health": b"ok"})
    node.wait_ready(node.client().submit(gl.model("org/g", min_replicas=1)).id)
    key = {"Authorization": "Bearer " + node.cli_json("token", "create", "--role", "invoke")["token"]}
    wait_for(lambda: request(gateway_port(node), "GET", "/s/g/health", None, key).body == b"ok")


def test_a_lock_has_only_versions():
    for lock in {each.lock for each in ENVIRONMENTS.values() if each.lock}:
        lines = [each for each in (engine_locks.LOCKS / lock).read_text().splitlines() if not each.startswith("#")]
        assert len(lines) > 50
        assert [each for each in lines if "==" not in each.split()[0] or "/" in each or "+" in each] == []


@pytest.mark.full
@pytest.mark.parametrize("python", ["3.11", "3.14"])
@pytest.mark.parametrize("name", [VLLM, TRANSFORMERS], ids=["vllm", "transformers"])
def test_a_locked_environment_resolves_to_locked_versions_on_the_oldest_glibc_that_it_declares(name, python):
    lock = engine_locks.LOCKS / ENVIRONMENTS[name].lock
    platform = "x86_64-manylinux_" + ("2_31" if name == VLLM else "2_28")
    if subprocess.run([engine_locks.UV, "pip", "compile", "-q", "-"], input=b"six", capture_output=True).returncode:
        pytest.skip("no package index is in reach")
    done = engine_locks.resolve(name, "-c", str(lock), "--python-version", python, "--python-platform", platform)
    assert done.returncode == 0, done.stderr
    locked = {line.split()[0] for line in lock.read_text().splitlines()}
    assert {line.split()[0] for line in done.stdout.splitlines()} <= locked
