"""A daemon, a gateway worker or a shim imports nothing after its start: it may give up root, or outlive its files."""

import ast
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.fakes.webhook import Receiver
from tests.house.floors import modules_on, named
from tests.house.sources import nodes_of
from tests.integration.daemon import get, refuses, wait_for
from tests.integration.programs import serve, sh
from tests.own_ports import free_port

WATCHER = Path(__file__).parents[1] / "watched_python.py"


def watched_python(directory):
    (directory / "late").write_bytes(bytes(2**16))
    python = directory / "python"
    # The shim's -S would be lost behind the watcher's name.
    flags = 'if [ "$2" = -S ]; then flags="-I -S"; else flags=-P; fi'
    python.write_text(f'#!/bin/sh\n{flags}\nexec {sys.executable} $flags {WATCHER} {directory} "$@"\n')
    python.chmod(0o755)
    return python


def use_everything(daemon, receiver):
    port = free_port()
    assert daemon.cli("secret", "set", "password", stdin="sésame").returncode == 0
    daemon.cli_json("notification", "set", "hook", "--webhook", receiver.url, "--signing-secret", "password")
    daemon.wait_ready(daemon.submit(serve(), name="web", expose=True, public=True, expose_port=port))
    wait_for(lambda: not refuses(f"127.0.0.1:{port}"))
    get(f"127.0.0.1:{port}")
    get(daemon.cli("job", "url", "web").stdout.split("/")[2], "/s/web/")
    daemon.wait_ended(daemon.batch(sh("echo é; exit 3"), name="failing"))
    commands = [
        "submit --cron @daily --timezone Europe/Berlin --name nightly -- true",
        "submit --bundle code --secret password --wait 60s -- true",
        "submit --interactive -- true",
        "submit --slurm -- true",
        "notification test hook",
        "job exec web -- true",
        "job cp code/a.txt web:a.txt",
        "job logs failing",
        "job explain web",
        "job restart web",
        "token create --role read",
        "cluster backup backup.tar --whole",
        "cluster rotate-ca",
        "status",
        "usage",
        "events",
        "job cancel web --wait 60s",
    ]
    (daemon.home / "code").mkdir()
    (daemon.home / "code/a.txt").write_text("a")
    results = {command: daemon.cli(*command.split()) for command in commands}
    assert {command: done.stderr for command, done in results.items() if done.returncode} == {}
    for path in ("/metrics", "/v1/openapi.json", "/ui/"):
        assert daemon.request("GET", path)[0] == 200, path
    assert daemon.request("POST", "/v1/jobs", {"comand": []})[0] == 400


def test_a_daemon_its_gateway_and_its_shims_import_nothing_after_their_start(make_daemon, tmp_path):
    daemon = make_daemon()
    ordinary, daemon.command = daemon.command, [str(watched_python(tmp_path)), "-m", "gpulayer"]
    daemon.start()
    daemon.command = ordinary
    with closing(Receiver()) as receiver:
        use_everything(daemon, receiver)
    assert (tmp_path / "late").read_bytes().strip(b"\0").decode() == ""


@pytest.mark.parametrize("floor", ["api", "gateway", "node", "shim"])
def test_the_source_of_those_programs_has_no_lazy_import(floor):
    imports = [(path, node) for path in modules_on(floor) for node in nodes_of(path)]
    assert not [named(path) for path, node in imports if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy]
