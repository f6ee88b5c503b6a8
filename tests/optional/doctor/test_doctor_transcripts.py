"""Which checks gpulayer doctor chooses, and how it reports them. Each check is replaced by one that names itself."""

import os
from types import SimpleNamespace

import pytest

from gpulayer.model.locations import SOCKET_NAME
from gpulayer.model.nodes.finding import Finding
from gpulayer.optional.doctor import command as doctor
from tests.cli.commands.responses import NO_LEADER
from tests.eager import replace_everywhere

OWN = {"id": "n-1", "name": "gpu1", "is_self": True, "state": "alive", "conditions": []}
OWN |= {"gpulayer_version": "0.8.0", "drivers": {"nvidia": "570.1"}}
OTHER = OWN | {"id": "n-2", "name": "gpu2", "is_self": False}
CONNECTIVITY = {"node": "gpu1", "leader": "gpu1", "outages": [], "peers": ["gpu2"], "recent_errors": []}
CONNECTIVITY |= {"run_as": None, "fallback_account": None}
HOST = "gpulayer.runtime.host"
QUIET = (
    *(f"{HOST}.diagnosis.check_{name}" for name in ("driver", "fabric_manager", "uvm", "accounts", "disk")),
    "gpulayer.optional.doctor.engines.inference_engines",
)


def device(state, source="nvml"):
    return SimpleNamespace(
        state=state, device=SimpleNamespace(uuid=f"{source}-{state}", source=source), device_files=()
    )


@pytest.fixture
def host(shell, monkeypatch):
    """Provide a host without GPUs, whose daemon responds."""
    made = SimpleNamespace(devices=[], is_container=False, is_alone=False, uid=1000)

    def reports(path, describe=lambda *arguments, **options: "", hint=None):
        def check(*arguments, **options):
            return [Finding("check", "ok", f"{path.rpartition('.')[2]} {describe(*arguments, **options)}", hint)]

        replace_everywhere(monkeypatch, path, check)

    for path in QUIET:
        reports(path)
    reports("gpulayer.optional.doctor.cluster.check_cluster")
    reports("gpulayer.optional.doctor.cluster.check_access", lambda policy, **options: options)
    reports("gpulayer.optional.doctor.engines.cpu_build")
    reports(
        "gpulayer.optional.doctor.notebook_network.check_notebook_network", lambda given, pid, **options: (pid, options)
    )
    reports(f"{HOST}.diagnosis.check_cgroups", lambda pid, mode: f"of pid {pid}", "set Delegate=yes")
    reports(f"{HOST}.diagnosis.check_limits", lambda pid: f"of pid {pid}")
    reports(f"{HOST}.diagnosis.check_clock", lambda peers: peers)
    for name in ("diagnosis.check_network", "diagnosis.check_isolation", "environments.check_shared_memory"):
        reports(f"{HOST}.{name}")
    reports(f"{HOST}.environments.check_selinux")
    reports(f"{HOST}.environments.check_container")

    def check_engine(settings, uuids, files):
        return SimpleNamespace(findings=[Finding("check", "ok", f"check_engine {uuids}")])

    for path, stand_in in {
        "gpulayer.runtime.containers.diagnosis.check_engine": check_engine,
        "gpulayer.runtime.accelerators.survey.DriverQuery": lambda: None,
        "gpulayer.runtime.accelerators.survey.survey": lambda query, **_: SimpleNamespace(
            devices=made.devices, drivers=()
        ),
        f"{HOST}.detect.detect_host": lambda data_dir: None,
        f"{HOST}.diagnosis.is_alone_on_loopback": lambda connectivity: made.is_alone,
        f"{HOST}.environments.is_plain_container": lambda: made.is_container,
        "gpulayer.optional.doctor.cluster.why_not_running": lambda data_dir: None,
        "gpulayer.optional.doctor.command._unavailable": lambda config: [],
        "gpulayer.client.sync.Client.daemon_pid": lambda client: 4242,
        "socket.gethostname": lambda: "gpu1",
    }.items():
        replace_everywhere(monkeypatch, path, stand_in)
    # Only the command's own module gets another process and account.
    own = {"getpid": lambda: 7, "geteuid": lambda: made.uid}
    monkeypatch.setattr(doctor, "os", SimpleNamespace(**vars(os) | own))
    (shell.directory / "my.toml").touch()
    (shell.directory / SOCKET_NAME).touch()
    shell.script = {
        "POST /connectivity": CONNECTIVITY,
        "GET /status": {"nodes": [OWN]},
        "GET /nodes/n-1": {"disks": []},
    }
    shell.script["GET /policy"] = {"limits": {}, "owners": {}}
    return made


def run_doctor(shell, script=None, when=""):
    shell.run("doctor --config my.toml --data-dir .", script, when)


def test_the_checks_depend_on_the_host(shell, host):
    run_doctor(shell)
    host.devices = [device("usable"), device("in_use"), device("unhealthy"), device("usable", "kfd")]
    host.is_alone = True
    host.uid = 0
    run_doctor(shell, when="as root, alone on loopback, with GPUs")
    host.devices = [device("usable")]
    host.is_container = True
    host.uid = 1000
    run_doctor(shell, when="in a container, with one GPU")
    shell.assert_transcript()


def test_the_checks_depend_on_what_the_daemon_can_answer(shell, host):
    policy = {"limits": {}, "owners": {}, "create_accounts": True}
    run_doctor(shell, {"GET /status": {"nodes": [OTHER, OWN]}, "GET /policy": policy}, "with two nodes")
    run_doctor(shell, {"POST /connectivity": CONNECTIVITY | {"leader": None}}, "without a leader")
    run_doctor(shell, {"POST /connectivity": CONNECTIVITY | {"outages": ["disk"]}}, "during an outage")
    run_doctor(shell, {"GET /policy": NO_LEADER, "GET /status": {"nodes": []}}, "the leader is lost meanwhile")
    run_doctor(shell, {"POST /connectivity": NO_LEADER})
    shell.assert_transcript()


def test_a_disk_that_kept_results_have_filled_is_an_error(shell, host):
    for conditions, part in ((["disk_low"], "kept"), (["disk_low"], "weights"), ([], "kept")):
        disk = {"name": "data", "total_mib": 4096, "free_mib": 8}
        disk["parts"] = [{"name": part, "used_mib": 4000, "freeable_mib": 0}]
        script = {"GET /status": {"nodes": [OWN | {"conditions": conditions}]}, "GET /nodes/n-1": {"disks": [disk]}}
        run_doctor(shell, script, f"conditions {conditions}")
    shell.assert_transcript()


def test_the_test_of_the_gpus_covers_this_node_or_all(shell, monkeypatch):
    def run_gpu_jobs(client, nodes, **options):
        print(f"(tests {[node['name'] for node in nodes]} with {options})")
        return [Finding("gpu", "warning", "it is slow", "check its fan"), Finding("gpu", "ok", "it computes")]

    replace_everywhere(monkeypatch, "gpulayer.optional.doctor.gpu_test.test_nodes", run_gpu_jobs)
    replace_everywhere(monkeypatch, "gpulayer.optional.doctor.report.labelled", lambda finding: finding)
    replace_everywhere(
        monkeypatch,
        "gpulayer.optional.doctor.report.bug_report",
        lambda results, nodes, everyone, image: {"image": image},
    )
    shell.script = {"GET /nodes": [OWN, OTHER, OTHER | {"name": "gone", "state": "left"}]}
    for options in ("", "--all --timeout 1h --no-containers", "--image ubuntu --timeout 1s --json"):
        shell.run(f"doctor --gpus {options}".strip())
    shell.assert_transcript()
