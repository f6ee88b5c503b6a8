"""Call `gpulayer run` as a person or a script would."""

import shlex
import subprocess
import sys

from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.terminals import Screen

PYTHON = (sys.executable, "-S", "-c")
# Runs until the test creates the file `go`.
UNTIL_GO = "until test -e go; do sleep 0.05; done"
# The checkout and the interpreter may be closed to other accounts, so the account keeps the right to read them.
AS_ACCOUNT = ("setpriv", "--clear-groups", "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")


class Project:
    """A directory, and the commands that are started in it. Call `close` at the end."""

    def __init__(self, daemon, directory):
        directory.mkdir(exist_ok=True)
        self.daemon = daemon
        self.directory = directory
        self.env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir), "XDG_CONFIG_HOME": f"{daemon.home}/config"}
        self._screens = []
        self._processes = []

    def start(self, *arguments, env=None, **options):
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        command = [sys.executable, "-m", "gpulayer", *arguments]
        process = subprocess.Popen(command, cwd=self.directory, env=self.env | (env or {}), **(streams | options))
        self._processes.append(process)
        return process

    def cli(self, *arguments, input=None, **options):
        """Return the exit code, the output's bytes, and the text on stderr."""
        if input is not None:
            options["stdin"] = subprocess.PIPE
        process = self.start(*arguments, **options)
        output, errors = process.communicate(input, timeout=2 * SECONDS_MAX)
        return process.returncode, output, (errors or b"").decode()

    def run(self, *arguments, **options):
        return self.cli("run", *arguments, **options)

    def queue(self, *arguments, **options):
        code, output, errors = self.run("--detach", *arguments, **options)
        assert code == 0, errors
        return output.decode().strip()

    def screen(self, line):
        """Run a line of bash in a terminal. $GL is gpulayer."""
        env = self.env | {"GL": shlex.join([sys.executable, "-m", "gpulayer"]), "PY": sys.executable}
        self._screens.append(Screen(["bash", "-c", line], env, cwd=self.directory))
        return self._screens[-1]

    def wait_file(self, name):
        path = self.directory / name
        return wait_for(lambda: path.exists() and path.read_text())

    def go(self):
        (self.directory / "go").touch()

    def close(self):
        for screen in self._screens:
            screen.close()
        for process in self._processes:
            with process:
                process.kill()


def stored_origins(daemon):
    return list(daemon.data_dir.glob("origins/*"))
