"""The requests and the output of the quota, policy, schedule, notification and secret commands."""

from gpulayer.model.access.people import NAME_SUFFIX
from gpulayer.model.state.notification import TROUBLE
from tests.cli.commands.responses import DAY, DENIED, HOUR, NOW, caller, page, reason


def policy(**more):
    usual = {"half_life_seconds": 7 * DAY, "idle_timeout_seconds": 0, "limits": {}, "owners": {}}
    return usual | more


def schedule(name="nightly", **more):
    usual = {"name": name, "owner": "alice", "cron": "0 2 * * *", "timezone": "Europe/Berlin", "paused": False}
    return usual | {"next_utc": NOW + HOUR, "last_job": None, "last_state": None, "problem": None} | more


def destination(name="team", **more):
    usual = {"name": name, "format": "slack", "events": list(TROUBLE), "pending": 0}
    return usual | {"delivered_at_utc": None, "problem": None} | more


def secret(*versions, name="HF_TOKEN"):
    jobs = [{"name": f"job{number}", "version": version} for number, version in enumerate(versions)]
    return {"name": name, "owner": "alice", "version": 2, "set_at_utc": NOW - HOUR, "key": "cluster", "jobs": jobs}


def test_quotas_are_listed_and_removed(shell):
    quotas = [
        {"owner": "alice", "max_gpus": 4.0, "held_gpus": 0.5, "past_gpus": 1.23456},
        {"owner": "bob", "max_gpus": None, "held_gpus": 2.0},
    ]
    shell.run_with_json("quota list", {"GET /quotas": {"quotas": quotas}})
    shell.run("quota remove alice", {"DELETE /quotas/alice": {}})
    shell.assert_transcript()


def test_a_quota_for_an_unknown_name_suggests_a_known_one(shell):
    tokens = {"tokens": [{"id": "t-1", "user": "robert"}, {"id": "t-2", "user": None}]}
    shell.script = {"GET /tokens": tokens, "GET /whoami": caller(), "GET /jobs": page()}
    for owner in ("alice", "robert", "token:t-2", "robret", "zz"):
        shell.script[f"POST /quotas/{owner.replace(':', '%3A')}"] = {"max_gpus": 4.0, "held_gpus": 0.5}
        shell.run(f"quota set {owner} --max-gpus 4")
    shell.run("quota set zz --max-gpus 4 --json", {"GET /jobs": page({"id": "j-1"})}, "zz has a job")
    shell.assert_transcript()


def test_the_policy_shows_only_what_is_set(shell):
    limits = {"limits": {"max_priority": 50, "max_new": 3}, "owners": {"bob": {"max_priority": "unlimited"}, "eve": {}}}
    shell.run_with_json("policy show", {"GET /policy": policy()})
    shell.run("policy show", {"GET /policy": policy(half_life_seconds=0, idle_timeout_seconds=HOUR, **limits)})
    shell.run("policy show", {"GET /policy": policy(create_accounts=True, account_uids="70000-99999")})
    shell.assert_transcript()


def test_each_option_of_the_policy_reaches_the_request(shell):
    shell.script = {"POST /policy": policy()}
    for options in (
        "",
        "--half-life 1d --json",
        "--idle-timeout 0",
        "--account-uids 5000-6000",
        "--max-gpus 8 --gpu-hours 200/month --max-priority 50 --max-timeout 48h --max-stop-grace 1m --max-cpus 4",
        "--max-memory 2GiB --max-queued-jobs 9 --max-sandbox 3GiB --max-kept 5GiB",
        "--rpm 60 --tpm 50k --concurrency 2 --daily-budget 2M --monthly-budget 50M --outside-budget 1M",
    ):
        shell.run(f"policy set {options}".strip())
    shell.script = {"POST /policy": policy(idle_timeout_seconds=HOUR, create_accounts=True, account_uids="5000-6000")}
    shell.run("policy set --idle-timeout 1h")
    shell.run("policy set --create-accounts --account-uids 5000-6000")
    shell.assert_transcript()


def test_a_limit_for_an_address_or_a_unix_name_points_to_the_person(shell):
    people = [{"name": "bob", "email": "bob"}, {"name": f"eve{NAME_SUFFIX}", "email": "eve@example.org"}]
    shell.script = {"POST /policy": policy(), "GET /people": {"people": people}}
    for owner in ("bob", "eve", "Eve@example.org"):
        shell.run(f"policy set --owner {owner} --max-gpus 2 --json")
    shell.run("policy set --owner eve --max-gpus default --json", {"GET /people": DENIED})
    shell.assert_transcript()


def test_the_schedules_show_their_next_and_last_runs(shell):
    listed = [
        schedule(last_job="j-1", last_state="succeeded"),
        schedule("paused", paused=True, next_utc=None, last_job="j-2"),
        schedule("over", next_utc=None),
        schedule("late", last_job="j-3", problem="its previous run has not ended"),
    ]
    shell.run("schedule list", {"GET /schedules": {"schedules": listed}})
    shell.run("schedule list --json", {"GET /schedules": {"schedules": listed[-1:]}})
    shell.assert_transcript()


def test_each_change_of_a_schedule_passes_on_its_owner(shell):
    shell.run_with_json("schedule pause nightly --owner bob", {"POST /schedules/nightly/pause": schedule()})
    shell.run_with_json("schedule resume nightly --owner bob", {"POST /schedules/nightly/resume": schedule()})
    shell.run_with_json(
        "schedule run nightly --owner bob", {"POST /schedules/nightly/run": {"id": "j-1", "warning": None}}
    )
    blocked = {"id": "j-1", "warning": reason("too_large", "no node has 4 GPUs")}
    shell.run("schedule run nightly", {"POST /schedules/nightly/run": blocked})
    shell.run("schedule remove nightly --owner bob", {"DELETE /schedules/nightly": {}})
    shell.assert_transcript()


def test_destinations_are_listed_set_and_removed(shell):
    listed = [
        destination(delivered_at_utc=NOW - 90),
        destination("pager", events=["node.lost", "job.failed"], pending=3, problem="status 500"),
        destination("own", format="json", events=[]),
    ]
    shell.run("notification list", {"GET /notifications": {"destinations": listed}})
    shell.run("notification list --json", {"GET /notifications": {"destinations": listed[-1:]}})
    shell.script = {"POST /notifications/team": destination(), "DELETE /notifications/team": {}}
    shell.run_with_json("notification set team --format slack --webhook-secret URL")
    shell.run("notification set team --webhook https://example.org/hook --signing-secret KEY --event node.lost")
    shell.run("notification set team --format slack --webhook-secret URL --event none --event ''")
    shell.run("notification set team --webhook https://example.org/hook")
    shell.run("notification remove team")
    shell.assert_transcript()


def test_a_test_event_is_followed_until_it_is_delivered(shell):
    def listed(**more):
        return {"GET /notifications": {"destinations": [destination("other"), destination(**more)]}}

    shell.script = {"POST /notifications/team/test": destination(pending=1)}
    shell.run("notification test team", listed(), "the queue empties")
    shell.run("notification test team", listed(pending=2, delivered_at_utc=NOW), "later events wait")
    shell.run("notification test team", listed(pending=1, problem="status 404"))
    shell.run("notification test team", listed(pending=1))
    shell.assert_transcript()


def test_a_secret_is_stored_with_a_remark_on_likely_mistakes(shell):
    shell.script = {"POST /secrets/HF_TOKEN": secret()}
    for value in ("abc\n", "\nYWJj==\n\n", "export A=b\n", "HF_TOKEN=\n", "one\ntwo\n", " abc\n", '"abc"\n', ""):
        shell.run("secret set HF_TOKEN", stdin=value)
    shell.run("secret set HF_TOKEN", stdin="typed\n", terminal=True)
    shell.run("secret set HF_TOKEN", when="Ctrl-D", terminal=True)
    shell.run("secret set HF_TOKEN --file -", {"POST /secrets/HF_TOKEN": secret(1)}, stdin="piped")
    (shell.directory / "token.txt").write_text("from-file\n")
    (shell.directory / "binary").write_bytes(b"\xff\x00\xfe")
    for arguments in ("HF_TOKEN --file token.txt --json", "HF_TOKEN --file hunter2", "HF_TOKEN --file binary", "A=b"):
        shell.run(f"secret set {arguments}")
    shell.assert_transcript()


def test_secrets_are_listed_with_the_jobs_that_use_them(shell):
    listed = [secret(), secret(2, 1, 2, 2, 2, name="FIVE"), secret(*[2] * 6, name="SIX")]
    shell.run("secret list --all", {"GET /secrets": {"secrets": listed}})
    shell.run("secret list --owner bob --json", {"GET /secrets": {"secrets": listed[:1]}})
    shell.run_with_json("secret remove HF_TOKEN --owner bob", {"DELETE /secrets/HF_TOKEN": {}})
    shell.assert_transcript()
