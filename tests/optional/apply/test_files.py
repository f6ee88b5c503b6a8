"""`gpulayer apply` and `export`, with a real daemon."""

import json
import tomllib
from pathlib import Path

import jsonschema_rs
import pytest

import gpulayer as gl
from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.traffic import gateway_port
from tests.optional.apply.applying import as_user, changes, run, waiting_service
from tests.optional.apply.site import ADMIN, JOBS, write_site

SCHEMA = Path(__file__).parents[3] / "docs" / "cluster.schema.json"


def index_of(node):
    return list(node.client().events())[-1]["offset"]


def test_a_directory_builds_a_cluster_whose_export_applies_without_a_change(node, files, tmp_path):
    write_site(tmp_path)
    directory, before = files(admin=ADMIN, jobs=JOBS), index_of(node)
    assert len(planned := changes(node, directory, "--dry-run")) == 9
    assert (index_of(node), changes(node, directory), changes(node, directory)) == (before, planned, {})
    port = gateway_port(node)
    wait_for(lambda: request(port, "GET", "/s/site/", None, {}).body == b"one")
    assert (node.job("idle")["owner"], node.job("idle")["user_job"]) == ("alice", True)
    node.client().job("idle").scale(2)
    (exported := node.home / "exported.toml").write_text(run(node, "export"))
    assert (changes(node, str(exported)), changes(node, directory)) == ({}, {})
    assert SCHEMA.read_text() == run(node, "apply", "--schema")
    for text in (ADMIN, JOBS.replace("2100-01-01", '"2100-01-01"'), exported.read_text()):
        jsonschema_rs.validate(json.loads(SCHEMA.read_text()), tomllib.loads(text))

    files(jobs=JOBS.replace("public = true", "public = true\npriority = 70"))
    assert (
        run(node, "apply", directory, "--dry-run")
        == "~ services.site  (restarts nothing)\n    priority: (default) -> 70\n"
    )
    files(jobs=JOBS.replace('"one"', '"two"').replace("max-replicas = 3", "max-replicas = 4"))
    shown = run(node, "apply", directory)
    assert ("~ services.site  (restarts 1 replica)" in shown, "two" in shown) == (True, False)
    wait_for(lambda: request(port, "GET", "/s/site/", None, {}).body == b"two")
    assert len(node.job("idle")["replicas"]) == 2


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('[services.b]\ncommand = ["x"]\ngpu = 1', "z.toml:3: services.b.gpu: unknown key"),
        ('[services.b]\ncommand = """\nmemory = 1\n"""', "z.toml:2: services.b.command: "),
        ('[services.b]\ncommand = ["x"]\nmemory = "lots"', "z.toml:3: services.b.memory: "),
        ('[services.b]\ncommand = ["x"]\n\nsecret = "NOPE"', "z.toml:4: services.b.secret: "),
        ('[services.b]\ncommand = ["x"]\nmodel = "m"', "z.toml:3: services.b.model: model m is already served"),
        ("\n[services.a]", "z.toml:2: services.a: is also defined at"),
        ('[schedules.s]\ncommand = ["x"]\ncron = "* *"', "z.toml:3: schedules.s.cron: "),
        ('[routes.r]\ntargets = "nothing"', "z.toml:2: routes.r.targets: no route, model or service"),
        ('[routes.r]\ntargets = "m"\nfallbacks = ["gone"]', "z.toml:3: routes.r.fallbacks: no route, model or"),
        ("[routes.r]\ntargets = { m = -1 }", "z.toml:2: routes.r.targets: -1 is not"),
        ('[notifications.n]\nformat = "slack"\nwebhook-secret = "NOPE"', "z.toml:3: notifications.n.webhook-secret: "),
        ('\nowner = "no body"', "z.toml:2: owner: is not a name"),
        ('[services.b]\ncommand = ["x"]\npaused = "yes"', "z.toml:3: services.b.paused: "),
        ("[quotas]\nbob = 1\nann = -1", "z.toml:3: quotas.ann: "),
        (
            "[policy]\nmax-priority = 10\n[services.b]\ncommand = ['x']\npriority = 20",
            "z.toml:5: services.b.priority: 20 exceeds",
        ),
    ],
)
def test_an_error_names_the_file_the_line_and_the_key_and_nothing_is_applied(node, tmp_path, text, error):
    (tmp_path / "a.toml").write_text('[services.a]\ncommand = ["x"]\nmodel = "m"')
    (tmp_path / "z.toml").write_text(text)
    done = node.cli("apply", str(tmp_path))
    assert (done.returncode != 0, error in done.stderr) == (True, True), done.stderr
    assert "a" not in [each["name"] for each in node.client().jobs("all")]


def test_an_empty_file_prunes_nothing_unless_it_names_its_set(node, tmp_path):
    file = tmp_path / "emptied.toml"
    file.write_text("[quotas]\nzoe = 1")
    assert node.cli("apply", str(file)).returncode == 0
    file.write_text("")
    done = node.cli("apply", str(file), "--prune")
    assert (done.returncode, "zoe" in node.client().export()["quotas"]) == (2, True), done.stderr
    file.write_text('set = "emptied"')
    assert node.cli("apply", str(file), "--prune").stdout == "- quotas.zoe\n"


def test_a_user_applies_only_their_own_jobs(node):
    alice, bob = as_user(node, "alice"), as_user(node, "bob")
    own = {"services": {"own": {"spec": alice.spec_of(gl.service(["true"], name="own", labels={"nowhere": "1"}))}}}
    (first,), (second,) = (each.apply(own, "s")["changes"] for each in (alice, bob))
    assert first["job_id"] != second["job_id"]
    for whose in ({"user": "alice"}, {"owner": "alice"}, {"owner": "carol"}):
        with pytest.raises(gl.PermissionDenied):
            bob.apply({"services": {"own": own["services"]["own"] | whose}}, "s")
    with pytest.raises(gl.PermissionDenied, match="needs the role admin"):
        bob.apply({"quotas": {"bob": 8}}, "s")
    assert (list(bob.export()["services"]), bob.export()["quotas"]) == (["own"], {})
    assert node.client().apply(node.client().export(), "all", dry_run=True)["changes"] == []
    assert [each["job_id"] for each in bob.apply({}, "s", prune=True)["changes"]] == [second["job_id"]]
    node.cancel(first["job_id"])


def test_a_dry_run_signals_drift_only_with_the_flag(node, files):
    directory = files(a="[quotas]\nzed = 1")
    assert [node.cli("apply", directory, "--dry-run", *each).returncode for each in ((), ["--exit-code"])] == [0, 6]
    run(node, "apply", directory)
    run(node, "apply", directory, "--dry-run", "--exit-code")


def test_what_is_paused_is_exported_as_paused_and_stays_so_unless_the_file_says_otherwise(node, files):
    tables = waiting_service("held") + '{0}\n[schedules.nap]\ncommand = ["true"]\ncron = "0 0 1 1 *"\n{0}'
    directory = files(a=tables.replace("{0}", "paused = true"))
    run(node, "apply", directory)
    exported = tomllib.loads(run(node, "export"))
    assert (exported["services"]["held"]["paused"], exported["schedules"]["nap"]["paused"]) == (True, True)
    assert (node.job("held")["state"], node.client().schedules()[0]["paused"]) == ("parked", True)
    found = node.cli_json("apply", files(a=tables.replace("{0}", "")))
    assert (found["changes"], found["paused"]) == ([], ["services.held", "schedules.nap"])
    assert len(changes(node, files(a=tables.replace("{0}", "paused = false")))) == 2
    assert (node.job("held")["state"], node.client().schedules()[0]["paused"]) == ("waiting", False)


def test_a_bundle_of_the_whole_directory_does_not_change_with_the_description(node, files, tmp_path):
    (tmp_path / "serve.sh").write_text("sleep 300")
    service = waiting_service("whole") + 'bundle = "."'
    directory = files(jobs=f'set = "{tmp_path.name}"\n{service}', quotas="[quotas]\nyan = 1")
    run(node, "apply", directory)
    assert list(changes(node, files(quotas="[quotas]\nyan = 2"))) == ["quotas.yan"]
    assert changes(node, f"{directory}/jobs.toml") == {}
    (tmp_path / "serve.sh").write_text("sleep 301")
    assert list(changes(node, directory)) == ["services.whole"]


def test_too_many_objects_are_refused_by_the_command_and_by_the_daemon(node, tmp_path):
    (tmp_path / "many.toml").write_text("".join(map('[services.s{}]\ncommand = ["x"]\n'.format, range(5001))))
    assert "more than 5000 objects" in node.cli("apply", str(tmp_path)).stderr
    # None of these is valid, so the daemon has not read them.
    with pytest.raises(gl.Refused, match="5000 objects"):
        node.client().apply({"services": {f"s{number}": {} for number in range(5001)}}, "many")
