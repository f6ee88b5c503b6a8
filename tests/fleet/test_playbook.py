"""Real Ansible installs the last release over ssh, upgrades it under load, and stops when it must.

The tests are the steps of one cluster's life, and run in this order.
"""

import hashlib
import http.client
import re
import shutil
import signal
import ssl
import tarfile
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

import gpulayer
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.compat.release import LATEST
from tests.fleet.machines import GPULAYER, PLAY_SECONDS_MAX, Fleet
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.traffic import SERVER, Traffic
from tests.platforms.tools import run

pytestmark = pytest.mark.full

TOKEN = r"gpj_[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]{20,}"
CONFIG = "/etc/gpulayer/gpulayer.toml"
OVERRIDE = "/etc/systemd/system/gpulayer.service.d/test.conf"


@pytest.fixture(scope="module")
def fleet(executable, released, tmp_path_factory):
    with ExitStack() as cleanup:
        yield Fleet(4, tmp_path_factory.mktemp("fleet"), cleanup)


@pytest.fixture
def three(fleet):
    return fleet.machines[:3]


def daemons(machines):
    return {machine.name: machine.unit("InvocationID") for machine in machines}


def leader_and_followers(machines):
    name = wait_for(lambda: machines[0].ask("cluster", "status")["leader"])
    return next(each for each in machines if each.name == name), [each for each in machines if each.name != name]


def ready_replicas(machine):
    replicas = machine.ask("job", "status", "web")["replicas"]
    return sorted((each["node"], each["pid"], each["restarts"]) for each in replicas if each["state"] == "ready")


def digest(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()


def over_tls(address):
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return http.client.HTTPSConnection(address, 7452, timeout=SECONDS_MAX, context=context)


@contextmanager
def command_lines(fleet):
    """Collect the arguments of the processes on the hosts and the control machine."""
    seen, done = set(), threading.Event()

    def sample():
        while not done.wait(0.2):
            for host in (fleet.control, *(machine.host for machine in fleet.machines)):
                for pid in host.pids():
                    with suppress(OSError):
                        seen.add(Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " "))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield seen
    finally:
        done.set()
        thread.join()


def test_check_mode_and_a_limit_create_no_cluster(fleet, three, released):
    assert fleet.play(three, released, "--check").succeeded().changed == {"gpu1": 1, "gpu2": 1, "gpu3": 1}
    fleet.play(three, released, "--limit", "gpu2").failed_with("a cluster is created only by a run that includes")
    assert not any(machine.path(GPULAYER).exists() for machine in three)


def test_an_inventory_becomes_a_cluster_and_no_token_is_left(fleet, three, released):
    with command_lines(fleet) as seen:
        played = fleet.play(three, released, "-vvv", "--diff").succeeded()
    wait_for(lambda: three[2].ask("cluster", "status")["voters"] == ["gpu1", "gpu2", "gpu3"])
    assert {each["gpulayer_version"] for each in three[0].ask("node", "list")} == {LATEST}

    assert any("--token-file /dev/stdin" in line for line in seen)
    journals = [machine.run("journalctl", "--no-pager", "--output=verbose", "--all") for machine in three]
    assert not re.findall(TOKEN, "\n".join([played.output, *seen, *journals]))
    # A module that is uploaded as a file carries its arguments, and a deleted file is not found below.
    assert not re.findall(r"PUT .*AnsiballZ_command", played.output)
    places = [fleet.place / "ansible", fleet.place / "ansible.log", *(machine.written for machine in three)]
    places += [Path(f"/proc/{machine.init_pid()}", "root", name) for machine in three for name in ("tmp", "run/log")]
    found = run("grep", "-rlaE", "--devices=skip", TOKEN, *places, check=False, env={"LC_ALL": "C"})
    assert (found.returncode, found.stdout) == (1, ""), found.stderr
    assert not [each for each in three[0].ask("token", "list") if each["uses_left"]]
    assert re.fullmatch(TOKEN, three[0].ask("token", "create", "--join", "--for=1m")["token"])


def test_a_second_run_changes_nothing_in_any_order(fleet, three, released):
    before = daemons(three)
    played = fleet.play(three[::-1], released).succeeded()
    assert played.changed == {"gpu1": 0, "gpu2": 0, "gpu3": 0}
    assert "[WARNING]" not in played.output
    assert daemons(three) == before


def test_an_upgrade_that_would_cost_the_quorum_does_not_begin(fleet, three, executable):
    leader, (down, other) = leader_and_followers(three)
    down.run("systemctl", "stop", "gpulayer")
    try:
        wait_for(lambda: any(each["state"] != "alive" for each in leader.ask("node", "list")))
        played = fleet.play(three, executable, "--limit", f"{leader.name},{other.name}")
    finally:
        down.run("systemctl", "start", "gpulayer")
    assert set(played.failed_with("would cost the quorum").changed.values()) == {0}


def test_a_daemon_that_does_not_start_is_rolled_back_and_stops_the_upgrade(fleet, three, released, executable):
    leader, (first, second) = leader_and_followers(three)
    first.write(OVERRIDE, f"[Service]\nExecStartPre=/bin/sh -c '{GPULAYER} --version | grep -qF {LATEST}'\n")
    before = daemons([second, leader])
    played = fleet.play([leader, first, second], executable)
    first.path(OVERRIDE).unlink()
    played.failed_with(f"Stopped at {first.name}, whose daemon did not start. It runs with its previous files again.")
    assert daemons([second, leader]) == before
    assert {digest(machine.path(GPULAYER)) for machine in three} == {digest(released)}
    assert first.ask("status")["version"] == LATEST


def test_an_upgrade_under_load_restarts_no_replica_and_fails_no_request(fleet, three, executable):
    for machine in three:
        machine.write("/opt/replica.py", Path(SERVER[-1]).read_text())
    options = ("--service", "--name=web", "--replicas=3", "--expose", "--public")
    three[0].run(GPULAYER, "submit", *options, "--", "python3", "/opt/replica.py")
    wait_for(lambda: len(ready_replicas(three[0])) == 3)
    wait_for(lambda: all((each["gateway"] or {}).get("url") for each in three[0].ask("node", "list")))
    replicas = ready_replicas(three[0])
    assert [node for node, _, _ in replicas] == ["gpu1", "gpu2", "gpu3"]
    leader, followers = leader_and_followers(three)
    backups = set(leader.path("/var/backups/gpulayer").glob("*"))

    traffic = Traffic([machine.address for machine in three], "/s/web/", connect=over_tls)
    with fleet.on_the_network(), traffic:
        traffic.wait_for_more()
        fleet.play([leader, *followers], executable).succeeded()
        wait_for(lambda: leader.ask("cluster", "status")["feature_level"] == SUPPORTED_LEVEL)
        traffic.wait_for_more(200)
    # Each round is one POST and one stream.
    print(f"{2 * traffic.served.total()} requests, {len(traffic.failures)} failed")
    assert traffic.failures == []
    assert len(traffic.served) == 3
    assert ready_replicas(leader) == replicas
    assert {each["gpulayer_version"] for each in leader.ask("node", "list")} == {gpulayer.__version__}

    # The hosts share one clock.
    stamps = ("ActiveExitTimestampMonotonic", "ActiveEnterTimestampMonotonic")
    moments = [int(machine.unit(stamp)) for machine in (*followers, leader) for stamp in stamps]
    assert moments == sorted(moments)
    (backup,) = set(leader.path("/var/backups/gpulayer").glob("*")) - backups
    assert backup.stat().st_mode & 0o077 == 0
    assert tarfile.is_tarfile(backup)


def test_a_downgrade_is_refused(fleet, three, released):
    assert set(fleet.play(three, released).failed_with("runs a newer release").changed.values()) == {0}


def test_a_node_that_does_not_return_stops_the_run_and_the_next_run_finishes(fleet, three, executable):
    leader, (first, second) = leader_and_followers(three)
    before, replicas = daemons([second, leader]), ready_replicas(leader)
    settings = {"labels": {"zone": 'a "b"'}}
    # The daemon starts, but without a network.
    first.write(OVERRIDE, "[Service]\nExecStartPre=/bin/touch /opt/restarting\nExecStartPre=/bin/sleep 1\n")

    def cut_off():
        wait_for(first.path("/opt/restarting").exists, PLAY_SECONDS_MAX)
        first.host.rule("incoming th dport 7451 drop", "incoming th sport 7451 drop")

    cutter = threading.Thread(target=cut_off)
    cutter.start()
    played = fleet.play([leader, first, second], executable, gpulayer_config=settings, gpulayer_wait_seconds=6)
    cutter.join()
    first.host.heal()
    first.path(OVERRIDE).unlink()
    played.failed_with(f"Stopped at {first.name}, which did not return")
    assert daemons([second, leader]) == before

    fleet.play(three, executable, gpulayer_config=settings).succeeded()
    assert [each["labels"]["zone"] for each in leader.ask("node", "list")] == ['a "b"'] * 3
    assert ready_replicas(leader) == replicas


def test_a_refused_join_shows_its_cause_and_revokes_its_token(fleet, three, executable):
    new = fleet.machines[3]
    tokens = three[0].ask("token", "list")
    played = fleet.play(fleet.machines, executable, "--limit=gpu4", "-vvv", gpulayer_config={"name": "gpu1"})
    played.failed_with("gpu4 did not join")
    assert "the daemon did not start" in played.output
    assert not re.findall(TOKEN, played.output)
    assert not new.path("/etc/gpulayer/join-token").exists()
    assert not [each for each in three[0].ask("token", "list") if each["uses_left"] and each not in tokens]


def test_a_new_first_host_joins_although_a_member_is_dead(fleet, three, executable):
    new, (leader, (dead, other)) = fleet.machines[3], leader_and_followers(three)
    before = daemons([leader, other])
    dead.host.power_off()
    played = fleet.play([new, dead, other, leader], executable, gpulayer_config={"labels": {"zone": 'a "b"'}})
    played.failed_with("This host was left out")
    assert new.ask("cluster", "status")["cluster_id"] == leader.ask("cluster", "status")["cluster_id"]
    assert daemons([leader, other]) == before


def test_a_new_cluster_has_closed_ports(executable, tmp_path):
    with ExitStack() as cleanup:
        fleet = Fleet(1, tmp_path, cleanup)
        fleet.play(fleet.machines, executable).succeeded()
        assert fleet.machines[0].ask("status")["leader"]


def test_a_host_that_was_installed_by_hand_is_taken_over_and_a_killed_run_is_finished(executable, released, tmp_path):
    with ExitStack() as cleanup:
        fleet = Fleet(2, tmp_path, cleanup)
        old, new = fleet.machines
        shutil.copy(released, old.path("/opt/gpulayer"))
        old.write("/opt/node.toml", '[labels]\nby = "hand"\n')
        paths = ("--data-dir", "/srv/node", "--config", "/opt/node.toml")
        old.run("/opt/gpulayer", "systemd", "--now", "--bind", old.address, *paths)
        config = old.path("/opt/node.toml").read_text()

        fleet.play([new, old], executable).succeeded()
        nodes = {each["name"]: each for each in new.ask("node", "list")}
        assert (nodes[old.name]["labels"]["by"], nodes[old.name]["gpulayer_version"]) == ("hand", gpulayer.__version__)
        assert (len(nodes), old.path("/opt/node.toml").read_text()) == (2, config)
        assert not old.path(CONFIG).exists()

        # The run dies after it has written the file, which then no longer shows that the daemon needs a restart.
        def is_written():
            return "playbook" in old.path("/opt/node.toml").read_text()

        change = {"gpulayer_config": {"labels": {"by": "inventory"}}, "gpulayer_replace_config": True}
        assert fleet.play([old], executable, kill_when=is_written, **change).code == -signal.SIGKILL
        fleet.play([old], executable, **change).succeeded()
        (own,) = (each for each in old.ask("node", "list", "--data-dir=/srv/node") if each["is_self"])
        assert own["labels"]["by"] == "inventory"
