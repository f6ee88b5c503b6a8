"""The output and the files of the commands that work with this machine's tools: ssh, Git, a shell and a browser."""

from types import SimpleNamespace

import pytest
from cyclopts.completion import detect

from gpulayer.cli.commands import job_ssh, ui
from gpulayer.client.sync import Job
from tests.cli.commands.responses import WEB, caller
from tests.eager import replace_everywhere

SSH = ".config/gpulayer/ssh"


@pytest.fixture
def ssh_key(shell, monkeypatch):
    monkeypatch.setattr(job_ssh, "own_command", lambda: ["/opt/100% gpulayer"])
    (shell.directory / SSH).mkdir(parents=True)
    (shell.directory / SSH / "key").touch()
    (shell.directory / SSH / "key.pub").touch()


def has_account(monkeypatch, name):
    def execute(job, command, replica):
        print(f"(runs {command} in replica {replica})")
        return SimpleNamespace(stdout=name)

    monkeypatch.setattr(Job, "exec", execute)


def test_the_ssh_configuration_names_the_daemon_and_the_account(shell, ssh_key, monkeypatch):
    shell.script = {"GET /jobs/web": WEB}
    shell.run("job ssh-config")
    shell.run("job ssh-config --data-dir data --token gpl_secret")
    shell.run("job ssh-config", env={"GPULAYER_URL": "", "GPULAYER_DATA_DIR": "/srv/data", "GPULAYER_TOKEN": "gpl_x"})
    shell.run("job ssh-config", env={"GPULAYER_URL": ""})
    shell.run("job ssh-config --data-dir 'a\tb'")
    has_account(monkeypatch, b"alice\n")
    shell.run("job ssh-config web.1")
    has_account(monkeypatch, b"two\nlines\n")
    shell.run("job ssh-config web")
    shell.run(f"job ssh-proxy web.gpulayer alice {SSH}/key.pub")
    shell.run("job ssh-proxy web.gpulayer alice missing.pub")
    shell.assert_transcript()


def test_installing_includes_the_configuration_once_at_the_top(shell, ssh_key, monkeypatch):
    config = shell.directory / ".ssh/config"
    include = f'Include "{shell.directory}/{SSH}/*.conf"\n'
    shell.run("job ssh-config --install")
    assert (config.read_text(), config.stat().st_mode & 0o777) == (include, 0o600)
    config.write_text("Host other\n")
    has_account(monkeypatch, b"alice\n")
    for _ in range(2):
        shell.run("job ssh-config web --install", {"GET /jobs/web": WEB})
    assert config.read_text() == f"{include}Host other\n"
    hosts = {path.name: path.read_text().splitlines()[0] for path in (shell.directory / SSH).glob("*.conf")}
    assert hosts == {"jobs.conf": "Host *.gpulayer", "job-web.conf": "Host web.gpulayer"}
    shell.assert_transcript()


def test_a_diff_names_what_the_patch_lacks_and_what_git_would_refuse(shell, monkeypatch):
    def run(line, *, terminal=False, **more):
        usual = {"project": str(shell.directory), "commit": "0123456789abcdef", "patch": "+new line\n", "lost": []}
        diff = usual | {"added": [], "modified": [], "deleted": [], "not_included": []}
        diff |= {"uncommitted": [], "has_moved_on": False} | more

        def code_diff(transport, job, other):
            print(f"(compares {job} with {other})")
            return diff

        replace_everywhere(monkeypatch, "gpulayer.client.run.code_diff.code_diff", code_diff)
        shell.run(line, terminal=terminal)

    (shell.directory / "present.py").touch()
    run("job diff best", added=["new.py"], modified=["present.py"])
    run("job diff best", patch="")
    run("job diff grid.2 grid.0", patch="", not_included=["data"])
    run("job diff best", lost=["train.py"])
    run("job diff best --json", lost=["train.py"])
    run("job diff best", added=["present.py"], has_moved_on=True)
    run("job diff best .", modified=["present.py"], uncommitted=["present.py"])
    run("job diff best .", modified=["present.py"], uncommitted=["present.py"], terminal=True)
    run("job diff best .", project="/elsewhere")
    shell.assert_transcript()


def test_completion_is_for_the_named_or_the_current_shell(shell, monkeypatch):
    def install(app, shell):
        if shell == "fish":
            raise PermissionError(13, "Permission denied", "/etc/fish")
        return f"~/.{shell}/gpulayer"

    def undetectable():
        raise detect.ShellDetectionError

    monkeypatch.setattr("cyclopts.App.generate_completion", lambda app, shell: f"# the script for {shell}")
    monkeypatch.setattr("cyclopts.App.install_completion", install)
    replace_everywhere(monkeypatch, "cyclopts.completion.detect.detect_shell", lambda: "bash")
    for arguments in ("", "zsh", "--install", "fish --install"):
        shell.run(f"completion {arguments}".strip())
    for finder in (lambda: "tcsh", undetectable):
        replace_everywhere(monkeypatch, "cyclopts.completion.detect.detect_shell", finder)
        shell.run("completion")
    shell.assert_transcript()


def test_the_web_ui_opens_a_browser_only_on_a_desktop(shell, monkeypatch):
    class Relay:
        def __init__(self, client, port):
            self.port = 7453 if port is None else port or 40000
            self.url = f"http://127.0.0.1:{self.port}"

        def link(self, *, for_argv=False):
            return f"{self.url}/#{'for-a-browser' if for_argv else 'printed'}"

        def serve_forever(self):
            print("(relays until Ctrl-C)")
            raise KeyboardInterrupt

    monkeypatch.setattr(ui, "PageRelay", Relay)
    monkeypatch.setattr(ui, "open_browser", lambda url: print(f"(opens {url})"))
    shell.script = {"GET /whoami": caller(role="user")}
    over_ssh = {"SSH_CONNECTION": "127.0.0.1"}
    shell.run("ui", when="on a desktop", env=over_ssh | {"DISPLAY": ":0"})
    shell.run("ui --no-browser --json --port 0", when="on a desktop", env={"DISPLAY": ":0"})
    shell.run("ui --port 65535", when="over ssh", env=over_ssh)
    shell.run("ui --port 65536")
    shell.run("ui --port=-1")
    shell.assert_transcript()


def test_attach_and_port_forward_refuse_what_cannot_work(shell):
    for stdout, stderr in (("pipe", "terminal"), ("terminal", "pipe")):
        origin = {"streams": {"stdout": stdout, "stderr": stderr}}
        shell.run("job attach web", {"GET /jobs/web": WEB | {"origin": origin}})
    for origin in (None, {"streams": None}):
        shell.run("job attach web.1", {"GET /jobs/web": WEB | {"origin": origin}, "GET /jobs/web/spec": {}})
    for ports in ("http", "65536", "80:0", "80:65536"):
        shell.run(f"job port-forward web {ports}")
    shell.assert_transcript()


def test_doctor_refuses_options_that_do_not_apply(shell):
    for options in (
        "--all",
        "--image python",
        "--no-containers",
        "--timeout 1m",
        "--token gpl_secret",
        "--url unix:///nowhere",
        "--gpus --config my.toml",
        "--gpus --image python --no-containers",
        "--gpus --timeout 0.5s",
        "--gpus --timeout 61m",
        "--gpus --image 'two words'",
    ):
        shell.run(f"doctor {options}")
    shell.assert_transcript()
