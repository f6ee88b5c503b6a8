"""How resources detect presents a host and its GPUs. The detection itself is replaced by fixed results."""

import pytest
from msgspec.structs import replace

from gpulayer.model.nodes.node import Accelerator, NumaNode
from gpulayer.runtime.accelerators.survey import Survey, SurveyedDevice, Usage, User
from gpulayer.runtime.host.detect import Host
from tests.eager import replace_everywhere

HOST = Host(
    hostname="gpu1",
    kernel="Linux 6.8",
    cpu_model="EPYC 9354",
    cpus=64,
    cpus_milli=64_000,
    memory_all_mib=65536,
    memory_mib=65536,
    memory_available_mib=None,
    disk_path="/srv",
    disk_mib=0,
    disk_free_mib=0,
    numa=(),
    drivers=(),
    undetected=(),
)
EMPTY = Survey(node_id="n-1", devices=(), gpu_detect="none", drivers=(), undetected=(), warnings=())


def gpu(index, **more):
    usual = {"uuid": f"GPU-{index}", "kind": "cuda", "vendor": "nvidia", "model": "H100", "memory_mib": 81920}
    return Accelerator(**usual | {"index": index, "source": "nvml"} | more)


def found(device, state="usable", usable_milli=1000, **more):
    return SurveyedDevice(device=device, state=state, usable_milli=usable_milli, **more)


def linked(index, *peers, numa_node=None):
    return found(gpu(index, nvlink_peers=tuple(f"GPU-{peer}" for peer in peers), numa_node=numa_node))


@pytest.fixture
def detect(shell, monkeypatch):
    def run(*devices, host=HOST, config="", options="", **more):
        survey = replace(EMPTY, devices=devices, **more)
        monkeypatch.setattr("socket.gethostname", lambda: "gpu1")
        replace_everywhere(monkeypatch, "gpulayer.runtime.accelerators.survey.DriverQuery", lambda: None)
        replace_everywhere(monkeypatch, "gpulayer.runtime.accelerators.survey.survey", lambda query, **settings: survey)
        replace_everywhere(monkeypatch, "gpulayer.runtime.host.detect.detect_host", lambda data_dir: host)
        (shell.directory / "my.toml").write_text(config)
        (shell.directory / "my.toml").chmod(0o600)
        shell.run(f"resources detect --config my.toml --data-dir data {options}".strip(), when=" ".join(config.split()))

    return run


def test_a_host_shows_what_its_configuration_leaves_for_jobs(shell, detect):
    whole = replace(HOST, memory_available_mib=0, disk_mib=4096, disk_free_mib=1024, undetected=("no NUMA nodes",))
    whole = replace(whole, drivers=(("nvidia", "550.0"), ("amd", "6.1")))
    limited = '[resources]\ncpus = 8\nmemory = "16GiB"\n'
    for options in ("", "--json"):
        detect(options=options)
        detect(host=whole, config=limited, has_amd_apu=True, drivers=(("nvidia", "570.1"),), options=options)
    detect(has_amd_apu=True, unified_memory_mib=16384, warnings=("the driver is old",))
    detect(gpu_detect="error", undetected=("NVML failed",))
    shell.assert_transcript()


def test_each_gpu_says_whether_jobs_can_use_it(shell, detect):
    def user(pid, kind="foreign", **more):
        return User(**{"pid": pid, "memory_mib": None, "user": "", "command": "", "kind": kind} | more)

    users = (
        user(1, user="bob", memory_mib=2048, command="python train.py"),
        user(2, "managed", command="x" * 120),
        user(3, "gone", memory_mib=0, command="y" * 121),
    )
    shared = found(gpu(1), "in_use", 250, users=users, user_count=10, why_not="in use", is_explained_by_users=True)
    detect(
        found(gpu(0, compute_capability="9.0", numa_node=0, pci_bus_id="0000:17:00.0"), usage=Usage(0, 0)),
        shared,
        found(gpu(2), "unhealthy", 0, why_not="Xid 79", usage=Usage(None, 512)),
        found(gpu(3), "split", 0, users=tuple(map(user, range(11))), usage=Usage(40, None)),
        found(gpu(0, uuid="MIG-0123456789abcdef", parent="GPU-3")),
        found(gpu(4), "excluded", 0, user_count=8),
        found(gpu(5, source="declared", model="", memory_mib=0)),
    )
    detect(found(gpu(0)), replace(shared, users=(users[0], user(4)), usage=Usage(40, 512)), options="--json")
    shell.assert_transcript()


def test_links_and_numa_nodes_are_shown_as_ranges(shell, detect):
    numa = (NumaNode(id=0, cpus="0-63", memory_mib=1024), NumaNode(id=1, cpus="", memory_mib=2048))
    detect(
        linked(0, 1, 3, numa_node=0),
        linked(1, 0, 3, numa_node=0),
        linked(2, 9),
        linked(3, 0, 1, numa_node=0),
        linked(4, 5),
        linked(5, 4, 6),
        linked(6, 5),
        found(gpu(0, uuid="MIG-1", parent="GPU-0", numa_node=0)),
        found(gpu(None, uuid="GPU-plain", numa_node=0)),
        host=replace(HOST, numa=numa),
    )
    shell.assert_transcript()
