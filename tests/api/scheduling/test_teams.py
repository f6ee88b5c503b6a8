"""The teams' operations, and what a change reports."""

from gpulayer.core.cluster.commands import RemoveNode
from tests.api.lab import Lab


def test_a_team_is_set_listed_and_removed(snapshot):
    lab = Lab(3)
    lab.run(lab.alice, "own", gpus=1, node="gpu1")
    lab.run(lab.bob, "earlier", gpus=0.5, node="gpu1")
    lab.ada.post("/v1/teams/vision", {"members": ["alice", "carol"], "nodes": ["gpu1", "gpu2"]})
    lab.bob.get("/v1/teams")
    lab.ada.post("/v1/teams/vision", {"members": ["alice", "token:ci"]})
    lab.alice.post("/v1/teams/vision", {"members": []})
    lab.ada.delete("/v1/teams/vision")
    lab.ada.delete("/v1/teams/vision")
    assert lab.transcript == snapshot


def test_a_node_names_its_team():
    lab = Lab()
    lab.ada.post("/v1/teams/vision", {"nodes": ["gpu1"]})
    assert [each["team"] for each in lab.bob.get("/v1/nodes")] == ["vision", None]
    assert lab.bob.get("/v1/nodes/gpu1")["team"] == "vision"


def names(work):
    return [each["name"] for each in work]


def apply(lab, teams, **more):
    return lab.ada.post("/v1/apply", {"set": "lab", "description": {"teams": teams}, **more})


def test_giving_the_last_host_away_names_what_stays_and_what_is_stranded(snapshot):
    lab = Lab()
    lab.ada.quietly.post("/v1/teams/speech", {"members": ["sam"], "nodes": ["gpu2"]})
    lab.run(lab.bob, "running", gpus=1)
    lab.serve(lab.bob, "web")
    lab.run(lab.bob, "sweep", completions=10, parallelism=1)
    lab.submit(lab.bob, "queued", gpus=2)
    lab.submit(lab.bob, "borrowing", gpus=2, preemptible=True)
    lab.submit(lab.bob, "too-large", gpus=8)
    lab.submit(lab.alice, "own", gpus=2)
    lab.bob.quietly.post("/v1/schedules", {"spec": {"name": "nightly", "command": ["work"]}, "cron": "@daily"})

    body = {"members": ["alice"], "nodes": ["gpu1"]}
    changed = lab.ada.post("/v1/teams/vision", body, only=("notes",))

    assert names(changed["staying"]) == ["running", "web", "sweep"]
    assert names(changed["stranded"]) == ["sweep", "queued", "nightly"]
    assert lab.transcript == snapshot
    again = lab.ada.post("/v1/teams/vision", body)
    assert (again["staying"], again["stranded"], again["gained_nodes"]) == ([], [], {})


def test_leaving_a_team_names_her_work():
    lab = Lab(1)
    lab.ada.post("/v1/teams/vision", {"members": ["alice", "bob"], "nodes": ["gpu1"]})
    lab.run(lab.alice, "hers", gpus=1)
    lab.run(lab.bob, "running", gpus=1)
    lab.submit(lab.bob, "queued", gpus=1)
    changed = lab.ada.post("/v1/teams/vision", {"members": ["alice"]})
    assert (changed["left"], names(changed["staying"]), names(changed["stranded"])) == (
        ["bob"],
        ["running"],
        ["queued"],
    )


def test_a_guest_is_marked_also_after_its_host_has_passed_to_another_team():
    lab = Lab(1)
    lab.ada.post("/v1/teams/vision", {"members": ["alice"], "nodes": ["gpu1"]})
    lab.run(lab.bob, "guest", gpus=1, preemptible=True)
    assert lab.bob.get("/v1/jobs/guest")["replicas"][0]["guest_of"] == "vision"
    assert [each["guest_of"] for gpu in lab.bob.get("/v1/nodes/gpu1")["devices"] for each in gpu["held_by"]] == [
        "vision"
    ]
    assert lab.ada.post("/v1/teams/vision", {"members": ["sam"]})["staying"] == []

    changed = lab.ada.post("/v1/teams/speech", {"members": ["sam"], "nodes": ["gpu1"]})

    assert (changed["gained_nodes"], names(changed["staying"])) == ({"gpu1": "vision"}, [])
    assert lab.bob.get("/v1/jobs/guest")["replicas"][0]["guest_of"] == "speech"


def test_bad_names_are_refused(snapshot):
    lab = Lab()
    lab.ada.quietly.post("/v1/teams/empty", {})
    for body in ({"nodes": ["gpu3"]}, {"members": ["a b"]}, {"members": ["team:nope"]}, {"members": ["team:empty"]}):
        lab.ada.post("/v1/teams/vision", body)
    lab.ada.post("/v1/teams/Vision", {})
    apply(lab, {"a": {"nodes": ["gpu1"]}, "b": {"nodes": ["gpu1"]}})
    apply(lab, {"a": {"members": ["team:empty"]}})
    lab.sam.post("/v1/apply", {"set": "lab", "description": {"teams": {"a": {"members": ["sam"]}}}})
    assert list(lab.state.teams) == ["empty"]
    assert lab.transcript == snapshot


def test_newcomers_get_a_command_only_for_the_usual_limits_that_they_lack():
    lab = Lab()
    lab.ada.post("/v1/teams/class", {"members": ["teacher", "s1", "s2"]})
    for owner in ("s1", "s2"):
        lab.ada.post("/v1/policy", {"owner": owner, "limits": {"max_gpus": 1, "max_timeout_seconds": 7200}})
    lab.ada.post("/v1/policy", {"owner": "teacher", "limits": {"max_priority": 90}})
    lab.ada.post("/v1/policy", {"owner": "tutor", "limits": {"max_gpus": 4}})
    changed = lab.ada.post("/v1/teams/class", {"members": ["team:class", "s3", "s4", "tutor"]})
    assert changed["limit_commands"] == [
        "gpulayer policy set --owner s3,s4 --max-gpus 1 --max-timeout 2h",
        "gpulayer policy set --owner tutor --max-timeout 2h",
    ]


def test_a_host_that_has_not_joined_does_not_block_a_file_and_can_stay_listed():
    lab = Lab()
    (change,) = apply(lab, {"vision": {"members": ["alice"], "nodes": ["gpu1", "gpu9"]}})["changes"]
    assert any("not in the cluster: gpu9" in text for text in change["notes"])
    team = lab.ada.post("/v1/teams/vision", {"nodes": ["gpu9"]})["team"]
    assert (team["absent_nodes"], team["gpus"]["total"]) == (["gpu9"], 0)


def test_hosts_that_a_file_swaps_are_never_common():
    lab = Lab()
    apply(lab, {"a": {"members": ["alice"], "nodes": ["gpu1"]}, "b": {"members": ["bob"], "nodes": ["gpu2"]}})
    lab.submit(lab.alice, "queued", gpus=1)
    swapped = {"a": {"nodes": ["gpu2"]}, "b": {"nodes": ["gpu1"]}}

    changes = apply(lab, swapped)["changes"]

    steps = [(each["path"], each["differences"][0]["after"]) for each in changes]
    assert steps == [("teams.a", ["gpu1", "gpu2"]), ("teams.b", ["gpu1"])]
    assert not any("no longer start" in text for each in changes for text in each["notes"])
    exported = lab.ada.get("/v1/export")["teams"]
    assert exported == {"a": {"members": ["alice"], "nodes": ["gpu2"]}, "b": {"members": ["bob"], "nodes": ["gpu1"]}}
    assert apply(lab, swapped)["changes"] == apply(lab, exported)["changes"] == []
    assert [each["action"] for each in apply(lab, {"a": {}}, prune=True)["changes"]] == ["remove"]
    assert list(lab.state.teams) == ["a"]


def test_a_removal_names_her_teams_although_she_has_never_signed_in():
    lab = Lab()
    lab.ada.post("/v1/teams/vision", {"members": ["alice", "carol"]})
    assert "carol has left 1 team: vision" in lab.ada.delete("/v1/people/carol")["notes"]
    assert lab.state.teams["vision"].members == {"alice"}


def test_a_host_that_has_left_stays_listed():
    lab = Lab()
    lab.ada.post("/v1/teams/vision", {"nodes": ["gpu2"]})
    lab.do(RemoveNode(node=lab.nodes["gpu2"].id))
    (team,) = lab.bob.get("/v1/teams")["teams"]
    assert (team["nodes"], team["absent_nodes"], team["gpus"]["total"]) == (["gpu2"], ["gpu2"], 0)


def test_a_dry_run_reports_what_the_change_would_and_changes_nothing():
    lab = Lab(1)
    lab.run(lab.bob, "running", gpus=1)
    lab.submit(lab.bob, "queued", gpus=2)
    body = {"members": ["alice"], "nodes": ["gpu1"]}
    for send in (
        lambda query: lab.ada.post(f"/v1/teams/vision{query}", body),
        lambda query: lab.ada.delete(f"/v1/teams/vision{query}"),
    ):
        before = lab.state
        preview = send("?dry_run=1")
        assert lab.state is before
        assert preview["notes"]
        assert preview == send("")
    assert lab.ada.delete("/v1/teams/vision?dry_run=1")["code"] == "not_found"
