"""Judge which inference engines this host can run, from the same facts as `serve`."""

import os
import subprocess
from collections.abc import Iterator, Sequence

from gpulayer.core.serving.cpu_builds import slow_build
from gpulayer.core.serving.host_findings import check_engines
from gpulayer.model.jobs.image import Containers
from gpulayer.model.nodes.finding import Finding
from gpulayer.model.nodes.node import Accelerator, Capabilities
from gpulayer.model.nodes.software import software_of_node
from gpulayer.node.config import Config
from gpulayer.runtime.accelerators.declared import declared_drivers
from gpulayer.runtime.containers.diagnosis import EngineCheck
from gpulayer.runtime.host.software import cpuinfo, detect_software
from gpulayer.wire.api.node_types import NodeJson

ASK_SECONDS_MAX = 3.0


def inference_engines(
    node: NodeJson | None,
    config: Config,
    devices: Sequence[Accelerator],
    drivers: Sequence[tuple[str, str]],
    engine: EngineCheck,
) -> Iterator[Finding]:
    """A running daemon's `node` counts, because its PATH may not be this shell's. The rest describes this shell."""
    if node is not None and node["software"]:
        return check_engines(_as_reported(node))
    on_host = detect_software({**os.environ, **dict(config.env)})
    has = Capabilities(
        accelerators=tuple(devices),
        cpus_milli=0,
        memory_mib=0,
        labels=config.all_labels,
        drivers=tuple({**declared_drivers(config.accelerators), **dict(drivers)}.items()),
        containers=engine.containers,
        software=software_of_node(on_host, devices, containers_pass_gpus=engine.passes_gpus),
    )
    return check_engines(has)


def cpu_build(config: Config) -> Iterator[Finding]:
    """Ask llama-server which instructions it uses. With an empty model, it lists them and exits."""
    command = ["llama-server", "--model", os.devnull, "--host", "127.0.0.1", "--port", "0"]
    env = {key: value for key, value in (*os.environ.items(), *config.env) if not key.startswith("LLAMA_ARG_")}
    try:
        done = subprocess.run(
            command, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=ASK_SECONDS_MAX, check=False
        )
    except OSError, subprocess.TimeoutExpired:
        return
    if slow := slow_build(os.fsdecode(done.stdout + done.stderr).splitlines(), cpuinfo()):
        yield Finding("serve", "warning", slow.text, slow.hint)


def _as_reported(node: NodeJson) -> Capabilities:
    engine = node["containers"]
    return Capabilities(
        accelerators=tuple(
            Accelerator(
                uuid=each["uuid"],
                kind=each["kind"],
                vendor=each["vendor"],
                model=each["model"],
                memory_mib=each["memory_mib"],
                compute_capability=each["compute_capability"] or "",
            )
            for each in node["devices"]
        ),
        cpus_milli=0,
        memory_mib=0,
        labels=tuple(node["labels"].items()),
        drivers=tuple(node["drivers"].items()),
        containers=None if engine is None else Containers(engine=engine["engine"], error=engine["error"] or ""),
        software=tuple(node["software"].items()),
    )
