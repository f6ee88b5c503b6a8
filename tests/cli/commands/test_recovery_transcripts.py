"""The requests, the files and the output of cluster recover and cluster backup."""

from base64 import b64encode

from gpulayer.model.errors import Unreachable
from tests.cli.commands.responses import NO_LEADER, NOW
from tests.cli.commands.scripted_shell import Stream

PLAN = {"node": "gpu1", "last_index": 90, "last_change_utc": NOW, "generation": 2, "missing": {}, "giving_up": []}


def test_a_recovery_shows_its_losses_and_asks_first(shell):
    shell.script = {"POST /cluster/recover": PLAN}
    shell.run_with_json("cluster recover --yes")
    shell.run("cluster recover")
    losses = PLAN | {"missing": {"gpu2": "unreachable for 1h"}, "giving_up": ["gpu3", "gpu4"]}
    shell.run("cluster recover", {"POST /cluster/recover": losses}, stdin="y\n", terminal=True)
    shell.assert_transcript()


def test_only_a_stopped_local_daemon_is_recovered_from_its_files(shell):
    shell.script = {"POST /cluster/recover": Unreachable("no daemon responds", hint="start it")}
    shell.run("cluster recover --yes", when="there is no log")
    (shell.directory / "log.db").touch()
    shell.run("cluster recover --yes", {"POST /cluster/recover": NO_LEADER})
    shell.run(f"cluster recover --yes --url unix://{shell.directory}/api.sock")
    shell.assert_transcript()


def test_a_backup_is_private_complete_and_never_overwrites(shell):
    def whole(*missing):
        pieces = [{"data": b64encode(text).decode()} for text in (b"first ", b"second")]
        return [*pieces, {"summary": {"jobs": 2, "nodes": 1, "bundles": 3, "missing": list(missing)}}]

    shell.script = {"POST /cluster/backup": {"jobs": 1, "nodes": 3}, "POST /cluster/whole-backup": Stream(*whole())}
    for arguments in ("'~/state.json'", "state.json", "-", "-o", "whole.tar --whole", "state.json/below"):
        shell.run(f"cluster backup {arguments}")
    shell.run("cluster backup lacking.tar --whole", {"POST /cluster/whole-backup": Stream(*whole("web", "llm"))})
    shell.run("cluster backup cut.tar --whole", {"POST /cluster/whole-backup": Stream(*whole()[:1])})
    shell.assert_transcript()
    files = {path.name: (path.read_text(), path.stat().st_mode & 0o777) for path in shell.directory.iterdir()}
    assert files == {
        "state.json": ('{"jobs": 1, "nodes": 3}\n', 0o600),
        "whole.tar": ("first second", 0o600),
        "lacking.tar": ("first second", 0o600),
    }
