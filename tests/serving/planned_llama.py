"""Run a real llama-server with the command of a plan, without a daemon."""

import os
import subprocess
from contextlib import contextmanager, suppress

from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.files.serving.gguf_header import read_metadata
from gpulayer.files.serving.model_shapes import shape_of_gguf
from tests.core.serving.sizes import model
from tests.integration.daemon import wait_for
from tests.own_ports import free_port
from tests.serving.models import ask


def facts_of(path, **more):
    content = path.read_bytes()
    shape = shape_of_gguf(read_metadata(lambda start, end: content[start:end], len(content)))
    return model(shape, len(content) / 2**30, format="gguf", main_file=path.name, **more)


@contextmanager
def running(plan, directory, *arguments, program=None):
    """Run the plan's command, and yield its endpoint. Its output goes to the file `log`."""
    port = free_port()
    env = os.environ | {"GPULAYER_WEIGHTS": str(directory), "GPULAYER_HOST": "127.0.0.1", "GPULAYER_PORT": str(port)}
    env |= BUILT_IN["llama.cpp"].env | ({"PATH": f"{os.path.dirname(program)}:{env['PATH']}"} if program else {})
    command = ["sh", "-c", plan.script, "llama.cpp", *arguments, "--threads", "1", "--log-verbosity", "4"]
    with open(directory / "log", "w") as log:
        process = subprocess.Popen(command, env=env, stdout=log, stderr=log)

    def is_ready():
        assert process.poll() is None, (directory / "log").read_text()[-2000:]
        with suppress(OSError):
            return ask(f"127.0.0.1:{port}", "/health")[0] == 200

    try:
        wait_for(is_ready)
        yield f"127.0.0.1:{port}"
    finally:
        process.kill()
        process.wait()
