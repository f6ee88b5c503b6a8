"""A model's engine is probed before the download, and replaced if it cannot start. NVML and PyTorch are fakes."""

import os
import sys
import venv
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

import gpulayer as gl
from gpulayer.runtime.host.software import detect_software
from tests.fakes.hub import FakeHub, chat_model
from tests.fakes.nvml import FakeNvml
from tests.gateway.harness import request
from tests.integration.daemon import Daemon, wait_for
from tests.integration.gpus import held
from tests.integration.local_cluster import Hosts
from tests.integration.traffic import gateway_port
from tests.serving.serve_command import in_background, offline_index

STAND_IN = Path(__file__).with_name("stand_in_engine.py")
NO_LIBRARY = "raise OSError('libnvrtc.so.13: cannot open shared object file: No such file or directory')"
NEW_PTX = "raise RuntimeError('CUDA error: the provided PTX was compiled with an unsupported toolchain.')"
TORCH = """
import os
class ones:
    def __init__(self, *shape, device):
        print("kernel on", os.environ["CUDA_VISIBLE_DEVICES"])
    def sum(self):
        return 1
"""


def engine(on_import="", on_start=""):
    main = f"def main():\n    {on_start}\n    runpy.run_path({str(STAND_IN)!r}, run_name='__main__')"
    return f"import runpy, sys\nLLM = None\n{on_import}\n{main}\n"


class Host:
    """It has an installed vLLM, and a package index with the wheels of another."""

    def __init__(self, home, hub, gpus=1):
        self.hub = hub
        self._home = home
        venv.create(home / "own", symlinks=True)
        self._packages = next((home / "own").glob("lib/*/site-packages"))
        (self._packages / "vllm-0.36.0.dist-info").mkdir()
        (self._packages / "torch.py").write_text(TORCH)
        (home / "own/bin/vllm").write_text(f"#!{home}/own/bin/python3\nimport vllm\nvllm.main()\n")
        (home / "own/bin/vllm").chmod(0o755)
        self.publish("0.36.0")
        self.nvml = FakeNvml(home, gpus=gpus)
        self.nvml.cuda = 13000
        self.nvml.write()
        path = f"{home}/own/bin:{os.path.dirname(sys.executable)}:/usr/bin:/bin"
        env = self.nvml.env() | hub.env(home / "hf") | offline_index(home) | {"PATH": path}
        self.node = Daemon(home / "node", env=env)

    def publish(self, version, triton="", **faults):
        with zipfile.ZipFile(self._home / f"vllm-{version}-py3-none-any.whl", "w") as wheel:
            wheel.writestr("vllm.py", engine(**faults))
            wheel.writestr("torch.py", TORCH)
            wheel.writestr("triton.py", triton)
            for name, content in {
                "METADATA": f"Metadata-Version: 2.1\nName: vllm\nVersion: {version}\nProvides-Extra: audio\n",
                "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
                "entry_points.txt": "[console_scripts]\nvllm = vllm:main\n",
                "RECORD": "",
            }.items():
                wheel.writestr(f"vllm-{version}.dist-info/{name}", content)

    def install(self, **faults):
        (self._packages / "vllm.py").write_text(engine(**faults))

    def start(self, **faults):
        self.install(**faults)
        self.node.start()
        wait_for(lambda: self.node.call("GET", "/v1/nodes")[0]["devices"])
        return self.node

    def add_slow_self_tests(self):
        """They end later than the leader could read the engine's output. Call this before `start`."""
        self.nvml.add_runtime()
        self.nvml.on("cuInit", "delay", 1500)
        self.node.env |= self.nvml.env()

    def probes(self):
        jobs = self.node.cli_json("job", "list", "--all")
        return [each for each in jobs if each["name"].startswith("probe-")]

    def spec(self, job="m"):
        return self.node.call("GET", f"/v1/jobs/{job}/spec")


@pytest.fixture
def host(tmp_path, request):
    if not {"compiler", "python-headers"} <= detect_software(os.environ).keys():
        pytest.skip("needs gcc and python3-dev")
    with closing(FakeHub()) as hub:
        hub.add("org/m", chat_model())
        hub.add("org/other", chat_model())
        host = Host(tmp_path, hub, gpus=getattr(request, "param", 1))
        try:
            yield host
        finally:
            host.node.end()


@pytest.fixture
def pair(host, tmp_path):
    """Two hosts in a running cluster. The leader is the first."""
    cluster = Hosts(tmp_path, 2)
    hosts = host, Host(tmp_path / "second", host.hub)
    for each, node in zip(hosts, cluster.all, strict=True):
        node.env = each.node.env
        each.node = node
        each.install()
    try:
        cluster.start()
        wait_for(lambda: all(each["devices"] for each in host.node.call("GET", "/v1/nodes")))
        yield hosts
    finally:
        cluster.end()


def test_an_applied_model_gets_the_next_build_and_keeps_it(host, tmp_path):
    node = host.start(on_import=NO_LIBRARY)
    (file := tmp_path / "lab.toml").write_text('[models.m]\nsource = "org/m"\nmin-replicas = 1\n')
    applied = node.cli("apply", str(file), "--yes")
    assert applied.returncode == 0, applied.stderr
    node.wait_ready("m")
    assert host.spec()["weights"][-1].startswith("env://vllm")
    assert sorted(each["state"] for each in host.probes()) == ["failed", "succeeded"]
    shown = node.cli("job", "status", "m").stdout
    assert "(installed) failed on n1" in shown
    assert "rolled" not in shown
    assert node.cli("apply", str(file), "--yes").returncode == 0
    assert host.spec()["revision"] == 2


def test_a_chosen_build_that_fails_its_probe_ends_the_job_before_the_download(host):
    node = host.start(on_import=NO_LIBRARY)
    served = node.cli("serve", "org/m", "--engine", "vllm:installed")
    assert served.returncode == 1
    assert "a library" in served.stderr
    assert "gpulayer job logs probe-" in served.stderr
    assert node.client().weights() == []

    host.install()
    assert node.cli("serve", "org/m", "--engine", "vllm:installed").returncode == 0
    (passed,) = [each for each in host.probes() if each["state"] == "succeeded"]
    assert node.output(passed["id"])[0].startswith("kernel on GPU-")
    node.wait_ready(node.client().submit(gl.model("org/other")).id)
    assert len(host.probes()) == 2


def test_wheels_whose_triton_finds_no_compiler_end_the_job_before_the_download(host):
    """The installed engine fails first. The wheels of another release would need the same compiler."""
    host.publish("0.36.0", triton="raise RuntimeError('Failed to find C compiler.')")
    node = host.start(on_import=NO_LIBRARY)
    served = node.cli("serve", "org/m")
    assert served.returncode == 1
    assert "apt install gcc" in served.stderr
    assert [each["reference"] for each in node.client().weights()] == ["env://vllm[audio]==0.36.0"]


def test_a_kernel_that_does_not_load_selects_another_backend_which_an_update_keeps(host):
    node = host.start(on_start=f"if 'TRITON_ATTN' not in sys.argv: {NEW_PTX}")
    served = node.cli("serve", "org/m")
    assert served.returncode == 0, served.stderr
    assert "--attention-backend TRITON_ATTN" in served.stderr
    updated = node.cli("serve", "org/m", "--", "--seed", "1")
    assert updated.returncode == 0, updated.stderr
    assert (host.spec()["revision"], host.spec()["labels"]) == (3, {"vllm": "installed"})


@pytest.mark.parametrize("host", [2], indirect=True)
@pytest.mark.parametrize("error", ["assert False", pytest.param(NO_LIBRARY, marks=pytest.mark.full)])
def test_a_model_keeps_its_build_and_leaves_a_gpu_that_fails_its_self_test(host, error):
    host.add_slow_self_tests()
    node = host.start()
    until_failure = f"until grep -q self_test_failed {node.log_path}; do sleep 0.1; done"
    other = node.batch(["sh", "-c", until_failure], gpus=1)
    good = host.nvml.uuids.index(held(node, other))
    host.nvml.on("cuMemAlloc_v2", "error", 214, gpu=1 - good)
    host.install(on_start=f"if 'self_test_failed' not in open({str(node.log_path)!r}).read(): {error}")

    served = node.cli("serve", "org/m")
    assert (served.returncode, host.spec()["revision"]) == (0, 1), served.stderr
    assert "nothing needs to be done" not in served.stderr
    assert "another build" not in served.stderr


@pytest.mark.full
def test_a_model_whose_only_gpu_fails_its_self_test_waits_with_its_build(host):
    host.add_slow_self_tests()
    host.nvml.on("cuMemAlloc_v2", "error", 214)
    served = host.start(on_start="assert False").cli("serve", "org/m", "--wait", "15s")
    assert "its self-test failed" in served.stderr
    assert "another build" not in served.stderr
    assert host.spec()["revision"] == 1


@pytest.mark.full
def test_the_last_failure_names_the_driver_and_a_chosen_backend_stays(host):
    node = host.start(on_start=NEW_PTX)
    served = node.cli("serve", "org/m", "--engine", "vllm:installed", "--", "--attention-backend", "FLASH_ATTN")
    assert (served.returncode, host.spec()["revision"]) == (1, 1)
    assert "upgrade the node's NVIDIA driver" in served.stderr


@pytest.mark.full
def test_a_probe_that_cannot_decide_blocks_nothing(host):
    node = host.start(on_import="del LLM")
    assert node.cli("serve", "org/m").returncode == 0
    assert ([each["state"] for each in host.probes()], host.spec()["revision"]) == (["failed"], 1)


@pytest.mark.full
def test_a_full_cluster_downloads_at_once_and_falls_back_at_the_first_start(host):
    node = host.start(on_start=NEW_PTX)
    other = node.batch(["sleep", "600"], gpus=1)
    node.wait_job(other, lambda job: job["state"] == "running")
    job = node.client().submit(gl.model("org/m", replicas=1))
    wait_for(lambda: any(each["nodes"] for each in node.client().weights()))
    node.cancel(other)
    node.wait_ready(job.id)
    assert (host.probes(), host.spec()["revision"]) == ([], 3)
    assert "TRITON_ATTN" not in host.spec()["command"]


@pytest.mark.full
def test_a_model_in_the_foreground_falls_back_too(host):
    host.install(on_start=NEW_PTX)
    with in_background(host.node, "serve", "org/m") as screen:
        screen.wait_for("is ready at")


@pytest.mark.full
def test_a_probe_outlasts_a_restart_of_the_daemon_and_ends_with_its_model(host):
    node = host.start(on_import="import time; time.sleep(600)")
    job = node.client().submit(gl.model("org/m"))
    wait_for(lambda: [each["state"] for each in host.probes()] == ["running"])
    node.restart9()
    node.wait_job(job.id, lambda status: "testing vllm" in str(status))
    job.cancel()
    wait_for(lambda: [each["state"] for each in host.probes()] == ["cancelled"])


@pytest.mark.full
def test_a_group_falls_back_if_only_its_second_rank_fails(pair):
    first, second = pair
    first.install(on_start="import time; time.sleep(600)")  # it waits for the other rank
    second.install(on_import=NO_LIBRARY)
    served = first.node.cli("serve", "org/m", "--nodes", "2", "--gpus", "1")
    assert served.returncode == 0, served.stderr
    assert "(installed) failed on n2" in served.stderr


@pytest.mark.full
def test_a_closed_group_answers_at_the_gateway_of_each_node(pair):
    for host in pair:
        host.install()
    node = pair[0].node
    served = node.cli("serve", "org/m", "--nodes", "2", "--gpus", "1", "--name", "m")
    assert served.returncode == 0, served.stderr
    assert "only through the gateway" in node.cli("job", "endpoints", "m").stderr
    key = {"Authorization": "Bearer " + node.cli_json("token", "create", "--role", "invoke")["token"]}
    for port in (gateway_port(host.node) for host in pair):
        wait_for(lambda port=port: request(port, "GET", "/s/m/health", None, key).status == 200)


@pytest.mark.full
def test_no_model_waits_for_a_probe_whose_node_is_down(pair):
    first, second = pair
    node = first.node
    second.install(on_import="import time; time.sleep(600)")
    other = node.batch(["sleep", "600"], gpus=1, node="n1")
    node.wait_job(other, lambda job: job["state"] == "running")
    job = node.client().submit(gl.model("org/m", replicas=1))
    wait_for(lambda: [each["state"] for each in first.probes()] == ["running"])
    second.node.kill9()
    node.cancel(other)
    node.wait_ready(job.id)
    node.wait_ready(node.client().submit(gl.model("org/other", replicas=1)).id)


@pytest.mark.full
def test_a_broken_installation_on_one_node_does_not_end_the_job(pair):
    first, _ = pair
    first.install(on_import=NO_LIBRARY)
    job = first.node.client().submit(gl.model("org/m", engine="vllm:installed", replicas=1))
    assert job.endpoints(wait=120)


@pytest.mark.full
@pytest.mark.parametrize("parts", [str(10**19), '1,"unknown":' + "[" * 5000 + "]" * 5000], ids=["huge", "nested"])
def test_an_edited_plan_does_not_crash_the_leader(host, parts):
    node = host.start(on_import=NO_LIBRARY)
    other = node.batch(["sleep", "600"], gpus=1)
    node.wait_job(other, lambda job: job["state"] == "running")
    node.client().submit(gl.model("org/m", replicas=1))
    spec = host.spec() | {"name": "edited", "model": ["edited"]}
    del spec["revision"]
    spec["env"]["SERVE_PLAN"] = spec["env"]["SERVE_PLAN"].replace('"parts":1', f'"parts":{parts}')
    node.cancel("m")
    node.cancel(other)
    node.call("POST", "/v1/jobs", spec)
    # The leader leaves a plan that it cannot read alone. If Python can parse it after all, the build is replaced.
    node.wait_job("edited", lambda job: job["restarts"] >= 2 or job["revision"] == 2)


@pytest.mark.full
def test_an_unknown_error_gets_the_next_build_and_is_still_shown(host):
    served = host.start(on_start="raise RuntimeError('never seen before')").cli("serve", "org/m")
    assert served.returncode == 0, served.stderr
    assert "never seen before" in served.stderr
    assert host.spec()["weights"][-1].startswith("env://vllm")


@pytest.mark.full
def test_a_model_that_has_been_ready_keeps_its_build_after_a_restart(host):
    node = host.start()
    assert node.cli("serve", "org/m", "--replicas", "1").returncode == 0
    assert node.cli("job", "scale", "m", "0").returncode == 0
    host.install(on_import=NO_LIBRARY)
    node.restart9()
    node.client().job("m").scale(1)
    wait_for(lambda: host.spec()["revision"] > 1 or any(each["restarts"] >= 2 for each in node.job("m")["replicas"]))
    assert host.spec()["revision"] == 1


@pytest.mark.full
def test_a_named_version_is_probed_and_never_replaced(host):
    host.publish("0.99.0")
    host.publish("0.99.1", on_start="raise RuntimeError('never seen before')")
    node = host.start()
    assert node.cli("serve", "org/other", "--engine", "vllm==0.99.1").returncode == 1
    assert host.spec("other")["weights"][-1] == "env://vllm[audio]==0.99.1"
    served = node.cli("serve", "org/m", "--engine", "vllm==0.99.0")
    assert served.returncode == 0, served.stderr
    assert host.spec()["weights"][-1] == "env://vllm[audio]==0.99.0"
    assert {each["state"] for each in host.probes()} == {"succeeded"}
