"""List, extend, suspend, remove and restore people."""

from tests.api.lab import DAY, START_UTC, Lab

ACCESS = ("state", "end_date_utc", "ends_at_utc", "notes")
EXTENDED = (*ACCESS, "extended_logins", "extended_keys", "is_end_date_moved")


def with_belongings():
    lab = Lab()
    lab.ran(lab.alice, "done")
    lab.run(lab.alice, "train")
    lab.serve(lab.alice, "llm", expose=True, model=["qwen"], shared=True)
    lab.submit(lab.alice, "queued")
    lab.submit(lab.bob, "other")
    lab.alice.quietly.post("/v1/secrets/KEY", {"value": "v"})
    lab.alice.quietly.post("/v1/tokens", {"role": "invoke"})
    for client, name in ((lab.alice, "nightly"), (lab.bob, "weekly")):
        client.quietly.post("/v1/schedules", {"spec": {"name": name, "command": ["work"]}, "cron": "0 3 * * *"})
    return lab


def test_an_admin_sees_everyone_and_what_one_person_has(snapshot):
    lab = with_belongings()
    lab.alice.get("/v1/people")
    lab.ada.get("/v1/people")
    for name in ("alice", "nobody", "Not%20a%20name"):
        lab.ada.get(f"/v1/people/{name}")
    assert lab.transcript == snapshot


def test_names_for_new_people_are_checked_against_the_cluster_and_its_hosts(snapshot):
    lab = with_belongings()
    keys = ("inherits", "unusable", "silent_nodes")
    lab.ada.get("/v1/people?check=alice,dora,sysop,No%20Name", only=keys)
    lab.nodes["gpu2"].hangs = True
    lab.ada.get("/v1/people?check=dora", only=keys)
    assert lab.transcript == snapshot


def test_the_status_of_a_person_says_how_to_restore_lost_access(snapshot):
    lab = Lab()
    dora = lab.login("dora", "user", expires_at_utc=START_UTC + 2 * DAY)
    lab.login("dora", "consumer", id="t-dora2", expires_at_utc=START_UTC + 40 * DAY)
    lab.ada.get("/v1/people/dora", only=("role", "logins", "ends_soon", *ACCESS))
    lab.login("erik", "admin", expires_at_utc=START_UTC + 30 * DAY)
    lab.login("erik", "user", id="t-erik2", expires_at_utc=START_UTC + 40 * DAY)
    lab.ada.get("/v1/people/erik", only=("role", "ends_soon", *ACCESS))
    lab.wait(41 * DAY)
    lab.ada.get("/v1/people/dora", only=("role", *ACCESS))
    dora.get("/v1/whoami")
    lab.submit(lab.bob, "train")
    lab.ada.quietly.delete("/v1/tokens/t-bob")
    lab.ada.get("/v1/people/bob", only=("role", *ACCESS))
    assert lab.transcript == snapshot


def test_a_suspended_person_is_refused_until_restored(snapshot):
    lab = with_belongings()
    for name in ("ada", "sysop", "nobody"):
        lab.ada.post(f"/v1/people/{name}/suspend")
    lab.set_node("gpu2", "silent")
    lab.ada.post("/v1/people/alice/suspend", only=(*ACCESS, "belongings"))
    lab.alice.get("/v1/whoami")
    lab.ada.post("/v1/people/alice/restore")
    lab.alice.get("/v1/whoami")
    assert lab.transcript == snapshot


def test_an_end_date_locks_a_person_out_when_it_comes(snapshot):
    lab = Lab()
    lab.login("dora", "user", expires_at_utc=START_UTC + 10 * DAY)
    for name, days in (("sysop", 1), ("nobody", 1), ("alice", -1), ("dora", 20), ("dora", 5), ("alice", 1)):
        lab.ada.post(f"/v1/people/{name}/end-date", {"end_date_utc": START_UTC + days * DAY}, only=ACCESS)
    lab.ada.post("/v1/people/dora/end-date", {"end_date_utc": None}, only=ACCESS)
    lab.alice.get("/v1/whoami")
    lab.wait(2 * DAY)
    lab.alice.get("/v1/whoami")
    lab.ada.post("/v1/people/alice/extend", {"until_utc": START_UTC + 30 * DAY}, only=EXTENDED)
    assert lab.transcript == snapshot


def test_an_extension_lists_what_it_has_extended_and_what_still_expires(snapshot):
    lab = Lab()
    dora = lab.login("dora", "user", expires_at_utc=START_UTC + 10 * DAY)
    lab.login("dora", "admin", id="t-dora-admin", expires_at_utc=START_UTC + 5 * DAY)
    lab.login("erik", "admin", expires_at_utc=START_UTC + 5 * DAY)
    dora.quietly.post("/v1/tokens", {"role": "invoke"})
    dora.quietly.post("/v1/tokens", {"role": "invoke", "lasts_seconds": DAY})
    lab.submit(lab.bob, "train")
    lab.ada.quietly.delete("/v1/tokens/t-bob")
    lab.ada.quietly.post("/v1/people/dora/suspend")
    until = {"until_utc": START_UTC + 90 * DAY}
    lab.ada.post("/v1/people/dora/extend", {"until_utc": START_UTC - DAY})
    for name in ("dora", "erik", "bob", "nobody"):
        lab.ada.post(f"/v1/people/{name}/extend", until, only=EXTENDED)
    lab.ada.post("/v1/people/erik/extend", {**until, "logins": ["t-erik"]}, only=EXTENDED)
    assert lab.transcript == snapshot


def test_a_removal_keeps_the_jobs_unless_asked_and_never_cancels_shared_models(snapshot):
    lab = with_belongings()
    lab.ada.delete("/v1/people/sysop")
    lab.ada.delete("/v1/people/nobody")
    lab.ada.delete("/v1/people/alice")
    lab.ada.delete("/v1/people/alice?cancel_jobs=true")
    lab.ada.delete("/v1/people/bob?cancel_jobs=true")
    lab.alice.get("/v1/whoami")
    assert lab.transcript == snapshot


def test_the_removal_of_an_admin_points_to_the_tokens_that_they_may_have_created(snapshot):
    lab = Lab()
    lab.wait(10)
    erik = lab.login("erik", "admin")
    for body in ({"role": "user", "user": "dora"}, {"role": "read"}, {"role": "admin"}):
        erik.post("/v1/tokens", body, only=("id",))
    lab.ada.delete("/v1/people/erik", only=("notes",))
    assert lab.transcript == snapshot


def test_the_notebook_of_a_person_without_access_is_shown_with_its_size(snapshot):
    lab = Lab()
    for client in (lab.alice, lab.bob):
        client.quietly.post("/v1/notebook", {"gpus": 2})
        lab.settle()
    lab.nodes["gpu1"].disk.job_bytes = 1000
    lab.nodes["gpu2"].disk.job_bytes = 2000
    lab.ada.post("/v1/people/alice/suspend", only=("notebook", "notes"))
    lab.ada.delete("/v1/people/bob", only=("notebook", "notes"))
    lab.set_node("gpu2", "silent")
    lab.ada.get("/v1/people/bob", only=("notebook",))
    listed = lab.ada.quietly.get("/v1/people")["owners"]
    assert [each["name"] for each in listed if "notebook" in each] == ["alice", "bob"]
    assert lab.transcript == snapshot
