"""Engine declarations for tests of the `serve` command, and that command in the background."""

import json
import shlex
import subprocess
import zipfile
from contextlib import contextmanager
from pathlib import Path

from tests.integration.daemon import interrupted, wait_for
from tests.integration.programs import PYTHON

CHATTY = Path(__file__).with_name("chatty_engine.py")
_ARGUMENTS = "{weights} --host $GPULAYER_HOST --port $GPULAYER_PORT"


def _declared(path, **keys):
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
    return "--engine", str(path)


def chatty_engine(directory):
    """Return the options that select chatty_engine.py, which needs no installation."""
    return _declared(directory / "chatty.toml", command=f"exec {shlex.join([*PYTHON, str(CHATTY)])} {_ARGUMENTS}")


def engine_in_wheel(directory, version="1.0"):
    """Write a wheel with the script `chatty`, and return the options that select this version of it."""
    with zipfile.ZipFile(directory / "chatty-1.0-py3-none-any.whl", "w") as wheel:
        wheel.write(CHATTY, "chatty.py")
        for name, content in {
            "METADATA": "Metadata-Version: 2.1\nName: chatty\nVersion: 1.0\n",
            "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            "entry_points.txt": "[console_scripts]\nchatty = chatty:main\n",
            "RECORD": "",
        }.items():
            wheel.writestr(f"chatty-1.0.dist-info/{name}", content)
    return _declared(directory / "wheel.toml", packages=f"chatty=={version}", command=f"exec chatty {_ARGUMENTS}")


def offline_index(directory):
    """Return the variables with which uv installs only the wheels in a directory."""
    return {"UV_FIND_LINKS": str(directory), "UV_OFFLINE": "1"}


class Screen:
    """What a command has printed so far, on both streams."""

    def __init__(self, path, process):
        self._path, self.process = path, process

    @property
    def text(self):
        return self._path.read_text()

    def wait_for(self, text):
        wait_for(lambda: text in self.text or self.process.poll() is not None, what=lambda: self.text)
        assert text in self.text


@contextmanager
def in_background(daemon, *arguments):
    """Run a command with the daemon's environment, whether or not that runs, and end it with Ctrl-C."""
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir), "GPULAYER_CONFIG": str(daemon.config_path)}
    with open(path := daemon.home / "screen", "w") as screen:
        process = subprocess.Popen(
            [*daemon.command, *arguments], env=env, stdout=screen, stderr=screen, text=True, start_new_session=True
        )
    try:
        yield Screen(path, process)
    finally:
        if process.poll() is None:
            interrupted(process)
