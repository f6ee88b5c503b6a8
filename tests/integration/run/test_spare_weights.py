"""An agent's trial keeps the copies of weights to which its results refer."""

import pytest

from tests.integration.run.repository import commit, ended, write

pytestmark = [pytest.mark.shared_daemon, pytest.mark.full]


@pytest.mark.parametrize("name", ["adapter_config.json", "args.yaml"])
def test_an_adapter_still_finds_the_base_that_its_configuration_names(project, name):
    write(project.directory, {"models/base/model.pt": "base"})
    commit(project.directory, {".gitignore": "models/\n"})
    token = project.cli("token", "create", "--role", "agent", "--gpu-hours", "1", "--for", "1h")[1]
    agent = {"GPULAYER_TOKEN": token.decode().strip()}
    train = f"mkdir out; echo $PWD/models/base > out/{name}"
    trial = project.queue("--private-copy", "sh", "-c", train, env=agent)
    ended(project, trial)
    read = project.run("--after", trial, "sh", "-c", f"cat $(cat out/{name})/model.pt", env=agent)
    assert read[:2] == (0, b"base")
