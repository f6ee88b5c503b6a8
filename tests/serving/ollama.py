"""A real Ollama on loopback, which can reach nothing else."""

import os
import subprocess
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.integration.daemon import wait_for
from tests.own_ports import free_port


@dataclass
class Ollama:
    home: Path
    port: int
    env: dict

    def cli(self, *arguments, check=True):
        command = ["ollama", *arguments]
        return subprocess.run(command, env=self.env, input="", capture_output=True, text=True, check=check)

    def create(self, name, path, *lines):
        (self.home / "Modelfile").write_text("\n".join([f"FROM {path}", *lines]))
        self.cli("create", name, "--file", self.home / "Modelfile")


@contextmanager
def ollama_in(home, **settings):
    port, nowhere = free_port(), f"http://127.0.0.1:{free_port()}"
    env = os.environ | {"HOME": str(home), "OLLAMA_HOST": f"127.0.0.1:{port}"} | settings
    env |= {"OLLAMA_NO_CLOUD": "1", "HTTP_PROXY": nowhere, "HTTPS_PROXY": nowhere}
    with (
        open(home / "ollama.log", "w") as log,
        subprocess.Popen(["ollama", "serve"], env=env, stdout=log, stderr=log) as server,
    ):
        try:
            ollama = Ollama(home, port, env)
            wait_for(lambda: ollama.cli("list", check=False).returncode == 0)
            yield ollama
        finally:
            server.terminate()
