"""The playbook's rules and its survey of a host, without Ansible."""

import hashlib
import json
import runpy
import subprocess
import tomllib
from types import SimpleNamespace

import pytest

from gpulayer.cli.commands.systemd import _save_settings
from gpulayer.cli.systemd_unit import unit_text
from gpulayer.model.history import OLDEST_LIVE_LEVEL, release_of
from gpulayer.node.config import UpOptions
from gpulayer.node.config_loader import load_config
from tests.integration.daemon import wait_for
from tests.platforms.tools import REPOSITORY, conda_environment

rules = SimpleNamespace(**runpy.run_path(str(REPOSITORY / "deploy/ansible/filter_plugins/fleet.py")))
host_script = SimpleNamespace(**runpy.run_path(str(REPOSITORY / "deploy/ansible/files/survey.py")))

CONFIG = "/etc/gpulayer/gpulayer.toml"
HOSTS = ["a", "b", "c"]


def view(down=(), voters=HOSTS, versions=("0.10.0",) * 3, level=OLDEST_LIVE_LEVEL):
    state = {name: "silent" if name in down else "alive" for name in HOSTS}
    nodes = [
        {"id": name, "name": name, "state": state[name], "conditions": [], "marks": [], "gpulayer_version": version}
        for name, version in zip(HOSTS, versions, strict=True)
    ]
    part = {name: "leader" if name == "a" else "voter" if name in voters else "standby" for name in HOSTS}
    members = [
        {"id": name, "part": part[name], "state": state[name], "lag": 0, "answered_seconds_ago": 0.1} for name in HOSTS
    ]
    return {"leader": "a", "nodes": nodes, "members": members, "feature_level": level}


def member(name, **changes):
    found = {"machine": "x86_64", "sha256": "0.10.0", "program": ["gpulayer"], "runs_executable": True, "arguments": []}
    found |= {"environment": {}, "unit_state": "active", "is_enabled": True, "is_unfinished": False, "join": []}
    found |= {"config_path": CONFIG, "config_heading": rules.HEADING, "data_dir": "/var/lib/gpulayer"}
    found |= {"config_sha256": hashlib.sha256(rules.config_text({}, [], CONFIG).encode()).hexdigest()}
    return found | {"cluster_id": "c-1", "node_id": name, "view": view()} | changes


def empty(**changes):
    nothing = {"cluster_id": "", "sha256": "", "config_sha256": "", "config_heading": "", "view": None}
    return member("", **nothing | {"unit_state": "inactive"} | changes)


def cluster(seen=None, **hosts):
    """Return the surveys of three members, without the hosts that are given as None."""
    surveys = {name: member(name, view=seen or view()) for name in HOSTS} | hosts
    return {name: survey for name, survey in surveys.items() if survey}


def plan(surveys, version="0.11.0", settings=None, replaces_config=False):
    file = {"problem": "", "path": "gpulayer", "sha256": version, "version": version, "machine": "x86_64"}
    wish = {"file": file, "settings": settings or {}, "replaces_config": replaces_config}
    return rules.plan(surveys, dict.fromkeys(HOSTS, wish), HOSTS)


def actions(planned):
    assert planned["refusals"] == []
    return [step["action"] for step in planned["steps"].values()]


def test_only_a_change_restarts_a_node_and_only_a_new_file_takes_a_backup():
    assert actions(plan(cluster(), "0.10.0")) == ["none"] * 3
    labelled, upgraded = plan(cluster(), "0.10.0", {"labels": {"zone": "a"}}), plan(cluster())
    assert actions(labelled) == actions(upgraded) == ["restart"] * 3
    assert (labelled["needs_backup"], upgraded["needs_backup"]) == (False, True)


@pytest.mark.parametrize("change", [{"sha256": "another build"}, {"is_unfinished": True}, {"is_enabled": False}])
def test_a_node_of_the_same_version_restarts_if_it_may_not_run_the_file(change):
    assert actions(plan(cluster(b=member("b", **change)), "0.10.0")) == ["none", "restart", "none"]


def test_a_member_that_is_down_goes_first_but_not_one_that_only_missed_a_request():
    mute = member("b", view=None)
    assert actions(plan(cluster(view(down="b"), b=mute))) == ["restart", "repair", "restart"]
    assert actions(plan(cluster(b=mute))) == ["restart"] * 3


def test_a_dead_standby_does_not_hold_up_the_only_voter():
    assert actions(plan(cluster(view(down="c", voters="a"), c=None))) == ["restart"] * 2


def test_a_cluster_is_created_once():
    assert actions(plan({name: empty() for name in HOSTS})) == ["found", "join", "join"]
    assert actions(plan({"a": empty(), "b": empty(unit_state="activating"), "c": empty()})) == ["join", "found", "join"]
    stopped = member("c", view=None, unit_state="inactive")
    assert actions(plan({"a": empty(), "b": empty(), "c": stopped}, "0.10.0")) == ["join", "join", "repair"]


def test_the_playbook_knows_the_previous_release():
    assert release_of(OLDEST_LIVE_LEVEL) == rules.PREVIOUS_RELEASE
    assert OLDEST_LIVE_LEVEL == rules.PREVIOUS_LEVEL


def test_a_dead_member_of_unknown_version_stops_an_upgrade_only_if_it_holds_the_level_back():
    def planned(version, level, c=None):
        return plan(cluster(view(down="c", voters="a", versions=(version, version, None), level=level), c=c))

    assert "cluster is still at feature level 8" in planned("0.10.0", 8)["refusals"][0]
    assert actions(planned("0.10.0", 9)) == ["restart"] * 2
    # This cluster is paused already, and the upgrade of the last member ends the pause.
    assert actions(planned("0.11.0", 8, c=member("c", view=None)))[2] == "repair"


def test_a_downgrade_is_allowed_while_one_member_has_the_old_release():
    mixed = cluster(view(versions=("0.11.0", "0.10.0", "0.10.0")), a=member("a", sha256="0.11.0"))
    assert actions(plan(mixed, "0.10.0")) == ["restart", "none", "none"]


@pytest.mark.parametrize(
    ("surveys", "wish", "text"),
    [
        ({"b": empty(), "c": empty()}, {}, "but a may be"),
        (cluster(b=member("b", cluster_id="c-2")), {}, "different clusters"),
        (cluster(view(down="c"), c=None), {}, "would cost the quorum (c is silent)"),
        (cluster(view() | {"leader": None}), {}, "cannot be backed up"),
        (cluster(), {"version": "0.9.0"}, "runs a newer release"),
        (cluster(view(versions=("0.10.0", "0.9.2", "0.10.0"))), {}, "b runs 0.9.2; first upgrade every node to 0.10.0"),
        (cluster(view(versions=("0.8.0",) * 3), c=empty()), {}, "c: 0.11.0 works only beside 0.10.0"),
        (cluster(b=member("b", machine="aarch64")), {}, "is for x86_64, but the host is aarch64"),
        (cluster(b=member("b", unit_state="inactive")), {}, "outside the unit"),
        (cluster(b=member("b", arguments=["--bind", "::"])), {}, "would lose --bind"),
        (cluster(b=member("b", config_heading="")), {"settings": {"voter": "no"}}, "not written by this playbook"),
        (cluster(), {"settings": {"data_dir": "/srv"}}, "would become a new node"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_unsafe_plan_is_refused(surveys, wish, text):
    assert text in "\n".join(plan(surveys, **wish)["refusals"])


def test_a_turn_waits_for_a_node_that_failed_after_its_restart():
    survey = member("b", view=view(down="c", voters="a"))
    assert rules.restart_problem(survey, []) == ""
    assert rules.restart_problem(survey, ["c"]) == "after its restart, c is silent"


def test_a_file_must_be_the_executable_and_match_the_checksums_beside_it(tmp_path):
    file = tmp_path / "gpulayer"
    assert "cannot read" in rules.describe_file(str(file))["problem"]
    file.write_bytes(b"PK gpulayer-0.11.0-0123456789abcdef")
    assert "not gpulayer's executable" in rules.describe_file(str(file))["problem"]
    file.write_bytes(b"\x7fELF".ljust(18) + b"\xb7\0gpulayer-0.11.0-0123456789abcdef")
    found = rules.describe_file(str(file))
    assert (found["version"], found["machine"]) == ("0.11.0", "aarch64")
    (tmp_path / "SHA256SUMS").write_text(f"{found['sha256']}  gpulayer-0.11.0-linux-aarch64\n")
    assert rules.describe_file(str(file)) == found
    file.write_bytes(file.read_bytes() + b"x")
    assert "checksum" in rules.describe_file(str(file))["problem"]


def test_the_daemon_reads_the_configuration_and_the_systemd_command_leaves_it_as_it_is(tmp_path):
    path, seeds = tmp_path / "gpulayer.toml", ["[fd00::5]:7451"]
    settings = {"labels": {"a.b": "c"}, "env": {"TEXT": 'ü "x" \\\n😀'}, "gpu_isolation": False}
    settings |= {"accelerators": [{"kind": "cuda", "model": "A10", "memory": "24GiB", "count": 2}]}
    path.write_text(text := rules.config_text(settings, seeds, str(path)))
    assert tomllib.loads(text).items() >= settings.items()
    assert load_config(UpOptions(config=str(path)), {}, uid=0).accounts.run_as == "gpulayer-jobs"
    saved = {"join_token_file": str(tmp_path / "join-token"), "supervision": {"run_as": "gpulayer-jobs"}}
    _save_settings(path, saved)
    assert path.read_text() == text
    assert host_script.strings_in_config(text, "join") == seeds
    assert "run_as" not in rules.config_text({"supervision": {"run_as": ""}}, [], CONFIG)


def test_the_survey_reads_the_unit_that_gpulayer_writes():
    arguments = ["--data-dir", '/srv/a "b" 5% $c']
    unit = unit_text(arguments, {"GPULAYER_UNPACK_DIR": "/opt/x y"}, is_user=False)
    assert host_script.values_in_unit(unit, "ExecStart")[-2:] == arguments
    assert host_script.values_in_unit(unit, "Environment") == ["GPULAYER_UNPACK_DIR=/opt/x y"]


def test_a_running_daemon_is_healthy_by_its_own_answers(make_daemon):
    daemon = make_daemon().start()
    node_id = json.loads((daemon.data_dir / "node.json").read_text())["node_id"]
    wait_for(lambda: rules.node_problem(host_script.view_of(str(daemon.data_dir)), node_id) == "")
    daemon.stop()
    assert host_script.view_of(str(daemon.data_dir)) is None


@pytest.mark.full
def test_the_filters_work_on_the_python_of_an_old_control_host():
    arguments = {"labels": {"zone": "a"}, "api_port": 1}, ["gpu1"], CONFIG
    script = f"import fleet; print(fleet.config_text(*{arguments!r}), end='')"
    command = [conda_environment("python=3.9") / "bin/python", "-B", "-c", script]
    text = subprocess.check_output(command, cwd=REPOSITORY / "deploy/ansible/filter_plugins", text=True, timeout=60)
    assert text == rules.config_text(*arguments)
