"""Load the recordings of real GPU hosts, from shared/data/hardware next to this repository, into the fake drivers."""

import re
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.fakes.nvml import FakeGpu, FakeNvml, new_uuid

RECORDINGS = Path(__file__).parents[3] / "shared/data/hardware"
# The recordings have no compute capability. The first two cards do not even name their architecture.
_CAPABILITIES = {
    "P400": "6.1",
    "Graphics Device": "7.5",
    "A100": "8.0",
    "Turing": "7.5",
    "Ampere": "8.6",
    "Ada": "8.9",
    "Hopper": "9.0",
    "Blackwell": "10.0",
}


def read(name):
    if not (RECORDINGS / name).exists():
        pytest.skip(f"the recording {RECORDINGS / name} is missing")
    return (RECORDINGS / name).read_text()


def unpack_tree(name, directory):
    unpack_rows(read(name), directory)


def unpack_rows(text, directory):
    for row in text.splitlines():
        path, _, line = row.partition("\t")
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        with open(directory / path, "a") as file:
            print(line, file=file)


def replay_nvidia(name, directory, new_pid):
    """`name` may end in `:idle` or `:load`. `new_pid` returns a live process to stand for a recorded one."""
    name, _, phase = name.partition(":")
    text = read(name)
    log = _as_xml(text.partition(f"# {phase} :: query (-q)")[2]) if phase else ElementTree.fromstring(text)
    return replay_xml(log, directory, new_pid, profiles=re.findall(r"(MIG \S+) +Device +\d+:", text))


def replay_xml(log, directory, new_pid, profiles=()):
    """`log` is the output of `nvidia-smi -q -x`, or the report that `doctor --gpus` writes without a daemon."""
    nvml = FakeNvml(directory, gpus=0).add_runtime()
    nvml.driver = log.findtext("driver_version", "")
    major, minor = log.findtext("cuda_version", "0.0").split(".")
    nvml.cuda = 1000 * int(major) + 10 * int(minor)
    nvml.gpus = [_gpu(each, profiles, new_pid) for each in log.findall("gpu")]
    _replay_failures(nvml, log, gpu=-1)
    for index, element in enumerate(log.findall("gpu")):
        _replay_failures(nvml, element, gpu=index)
    nvml.write()
    return nvml


def _replay_failures(nvml, element, gpu):
    for error in element.findall("nvml_error"):
        function, code = error.get("function"), int(error.get("code"))
        # A rule would fail every link, and the fake refuses a link that it lacks by itself.
        if function != "nvmlDeviceGetNvLinkState":
            nvml.on(function, "error", code, gpu=gpu)
    for call in element.findall("unanswered"):
        nvml.on(call.get("function"), "hang" if call.get("end") == "hang" else "crash", gpu=gpu)


def _as_xml(text):
    """Convert the first output of `nvidia-smi -q` to the elements of `nvidia-smi -q -x`."""
    names = {"process_id": "process_info", "used_gpu_memory": "used_memory", "bus_id": "pci_bus_id"}
    parents = [(-1, ElementTree.Element("log"))]
    for line in filter(str.strip, text.partition("# load")[0].splitlines()):
        key, _, value = line.partition(" : ")
        tag = "gpu" if line.startswith("GPU ") else key.strip().lower().replace(" ", "_").removeprefix("shared_")
        indent = len(line) - len(line.lstrip())
        while parents[-1][0] >= indent:
            parents.pop()
        parent = parents[-1][1]
        ids = parent[-2:] if tag == "process_id" else []  # a process's MIG ids precede it
        element = ElementTree.SubElement(parent, names.get(tag, tag))
        element.text = value.strip()
        element.extend(ids)
        parents.append((indent, element))
    return parents[0][1]


def _number(element, path):
    found = re.match(r"\d+", element.findtext(path) or "")
    return int(found[0]) if found else 0


def _memory(element):
    total, used, reserved = (_number(element, f"fb_memory_usage/{each}") for each in ("total", "used", "reserved"))
    return {"memory_mib": total, "used_mib": used, "reserved_mib": reserved}


def _mig_ids(element):
    return _number(element, "gpu_instance_id"), _number(element, "compute_instance_id")


def _gpu(element, profiles, new_pid):
    model = element.findtext("product_name", "")
    described = f"{model} {element.findtext('product_architecture')}"
    guessed_capability = next((value for word, value in _CAPABILITIES.items() if word in described), "")
    gpu = FakeGpu(
        model=model,
        pci=element.findtext("pci/pci_bus_id", ""),
        compute_capability=element.findtext("compute_capability", guessed_capability),
        busy_percent=_number(element, "utilization/gpu_util") or _number(element, "utilization/gpu"),
        ecc_errors=_number(element, "ecc_errors/volatile/dram_uncorrectable"),
        fabric=({"Not Started": 1, "In Progress": 2, "Completed": 3}.get(element.findtext("fabric/state"), 0), 0),
        mig=bool(profiles) or element.findtext("mig_mode/current_mig") == "Enabled",
        **_memory(element),
    )
    for profile, each in zip(profiles, element.iter("mig_device"), strict=False):
        name = f"{model} {profile}"
        gpu.instances.append(FakeGpu(uuid=new_uuid("MIG"), model=name, mig_ids=_mig_ids(each), **_memory(each)))
    for each in element.iterfind("mig_devices/mig_device[product_name]"):  # only a report names its instances
        name = each.findtext("product_name")
        instance = FakeGpu(uuid=new_uuid("MIG"), model=name, mig_ids=_mig_ids(each), **_memory(each))
        gpu.instances.append(instance)
        for process in each.iter("process_info"):
            _add_process(instance, process, new_pid())
    for process in element.iterfind("processes/process_info"):
        pid = new_pid()
        has_ids = process.find("gpu_instance_id") is not None
        for device in (gpu, *(each for each in gpu.instances if has_ids and each.mig_ids == _mig_ids(process))):
            _add_process(device, process, pid)
    return gpu


def _add_process(device, process, pid):
    if "C" in process.findtext("type"):
        device.compute[pid] = _number(process, "used_memory")
    if "G" in process.findtext("type"):
        device.graphics[pid] = _number(process, "used_memory")
