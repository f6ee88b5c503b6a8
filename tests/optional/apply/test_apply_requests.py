"""The requests that `gpulayer apply` makes of a file, its complaints about the file, and its report."""

import json
from pathlib import Path

import pytest

from gpulayer.model.errors import InvalidRequest
from gpulayer.optional.apply.cli.files import read_entries
from gpulayer.optional.apply.cli.report import print_changes, print_summary
from gpulayer.optional.apply.cli.sender import Sender
from gpulayer.optional.apply.cli.to_json import Converter
from gpulayer.optional.apply.cli.to_toml import toml_of
from tests.cli import transcripts
from tests.cli.statuses import NOW
from tests.cli.transcripts import InTurn
from tests.optional.apply.responses import FILES, applied, change, handover

shown = transcripts.shown

WEB = '[services.web]\ncommand = ["server"]\n'
NIGHTLY = '[schedules.nightly]\ncommand = ["backup"]\n'


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def files_with(text):
    Path("lab.toml").write_text(text)
    return read_entries("lab.toml")


def test_each_kind_of_table_becomes_json_or_an_error_with_its_line(shown):
    texts = [
        '[policy]\nlimit_memory = true\nhalf-life = "2h"\nidle-timeout = "1h"',
        '[limits.ann]\nhalf-life = "2h"',
        "[quotas]\nann = 1.5\nbob = inf\ncarl = 2027-01-01",
        '[notifications.ops]\nwebhook-secret = "HOOK"\nevents = ["job.failed"]',
        '[notifications.ops]\nwebhook-secret = "A"\nwebhook_secret = "B"',
        '[notifications.ops]\nwebhok = "A"',
        '[routes.chat]\ntargets = "a"\nfallbacks = "b"\nshared = false',
        "[routes.chat]\ntargets = { a = 90, b = 10 }\nshared = true",
        '[routes.chat]\ntargets = []\nurls = { url = "https://a", timeout = "90s", ca = "-----BEGIN X" }',
        '[routes.chat]\ntargets = []\nurls = [{ url = "https://a" }]',
        '[routes.chat]\ntargets = []\nurls = ["https://a"]',
        '[routes.chat]\nfallbacks = "b"',
        '[routes.chat]\ntarget = "b"',
        '[routes.chat]\ntargets = "a"\nfallback = { b = 1 }',
        '[routes.qwen2.5]\ntargets = "a"',
        WEB + 'paused = true\nowner = "ann"\nname = "site"',
        WEB + f'bundle = "sha256:{"ab" * 32}"',
        WEB + 'bundle = ""',
        WEB + "service = false",
        WEB + 'cron = "0 2 * * *"',
        WEB + 'env = { command = "x" }',
        WEB + '[services.web.env]\ngpus = "1"',
        WEB + '[services.web.labels]\nowner = "ann"',
        '[services.web]\nimage = "nginx"',
        "[services.web]\ngpus = 1",
        '[services.web.v2]\ncommand = ["server"]',
        NIGHTLY,
        NIGHTLY + 'cron = "0 2 * * *"',
        NIGHTLY + 'cron = "0 2 * * *"\ntimezone = "UTC"\nbegin = "2099-03-01T06:00"',
        NIGHTLY + 'cron = "0 2 * * *"\nbegin = "+1h"',
        NIGHTLY + 'cron = "0 2 * * *"\nbegin = "March"',
        "[models.llm]\nsource = 7",
        '[models.llm]\nsource = "a/b"\nengine = 7',
        '[models.llm]\nsource = "a/b"\nlora = { x = 7 }',
    ]
    for text in texts:
        with shown.case(text.strip().replace("\n", " ⏎ ")):
            converter = Converter(None, files_with(text))
            converter.convert()
            shown.remark(json.dumps(converter.description))
    assert shown.text == shown.snapshot


def test_an_export_writes_each_setting_as_a_file_spells_it(shown):
    sections = ("policy", "limits", "quotas", "notifications", "services", "schedules", "routes", "teams")
    empty = {key: {} for key in sections}
    assert toml_of(empty) == ""
    script = {"command": ["python", "run.py"]}
    urls = [{"url": "https://a", "timeout_seconds": 90}, {"url": "https://b"}]
    description = empty | {
        "policy": {"limit_memory": True, "half_life_seconds": 7200},
        "limits": {"ann@example.org": {"max_priority": 50, "max_timeout_seconds": 3600, "max_cpus": "unlimited"}},
        "quotas": {"ann": 2},
        "notifications": {"ops": {"webhook_secret": "HOOK"}},
        "services": {
            "a": {"spec": script | {"name": "a", "env": {"É": "\x9b", "B": "1"}}, "paused": True},
            "b": {"spec": script | {"name": "site", "workdir": "/srv"}},
            "c": {"spec": script | {"bundle": "ab" * 32}},
        },
        "schedules": {"nightly": {"spec": {"command": ["backup"]}, "cron": "0 2 * * *", "begin_utc": NOW}},
        "routes": {"chat": {"targets": [], "urls": urls}, "v2.5": {"targets": [{"name": "a", "weight": 9}]}},
    }
    assert toml_of(description) == shown.snapshot


def test_the_sender_repeats_a_large_apply(shown):
    def sender(*responses, **options):
        respond = InTurn(*responses)

        def call(request):
            shown.remark(f"-> {request.method} {request.path} {json.dumps(request.body)}")
            return respond()

        client = shown.handle(_call=call, quiet=["_call"])
        return Sender(client, files_with(WEB), **{"prune": False, "adopt": False} | options)

    def part(name, remaining, revision):
        awaited = [{"job_id": "j-web", "revision": revision}, {"job_id": name, "revision": 1}]
        return applied(changes=[name], remaining=remaining, awaited=awaited, handovers=[{"old": [name]}])

    with shown.case("two parts"):
        shown.returns(sender(part("a", 3, 1), part("b", 0, 2), prune=True, adopt=True).commit())
    with shown.case("a refusal"):
        sender(InvalidRequest("is empty", field="services.web.command")).preview()
    assert shown.text == shown.snapshot


def test_the_report_shows_each_change_with_its_effect_and_what_is_left_alone(shown):
    changes = [
        change("create", "services.new", ("model", None, "é"), ("expose", None, True), warning="it never fits"),
        change("update", "services.a", ("gpus", 1, None), ("expose", None, True), restarts=2, notes=["a note"]),
        change("update", "services.b", ("replicas", 3, 2), restarts=1, set_owner="bob"),
        change("update", "services.b", ("priority", 1, 2)),
        change("remove", "services.old", ("gpus", 1, None), restarts=1),
        change("remove", "services.big", restarts=1),
        change("remove", "routes.chat"),
    ]
    found = applied(
        changes=changes,
        handovers=[handover(), handover("services.big", stops_first=True)],
        leftovers=[f"routes.r{number}" for number in range(6)],
        spared=[{"path": "services.x", "reason": "it is stateful"}, {"path": "services.y", "reason": "it is stateful"}],
        adoptable=["services.c"],
        adopted=["services.d"],
        paused=["services.new"],
    )
    for dry_run in (True, False):
        with shown.case(f"{dry_run=}, prune={not dry_run}"):
            print_changes(found, FILES, dry_run=dry_run)
            print_summary(found, FILES, dry_run=dry_run, prune=not dry_run)
    with shown.case("no changes"):
        print_summary(applied(), FILES, dry_run=False, prune=True)
    assert shown.text == shown.snapshot
