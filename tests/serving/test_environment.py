"""The variables that model servers need, in replicas of a real daemon."""

import os
import pwd

import pytest

from gpulayer.node.config import UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.runtime.process.start.environment import with_user
from tests.integration.conftest import TWO_GPUS, DaemonMaker
from tests.integration.gpus import SLEEP
from tests.serving.replica_env import variables, without_user


def test_a_replica_gets_its_user_and_address_under_a_bare_daemon(make_daemon: DaemonMaker) -> None:
    daemon = without_user(make_daemon(config=TWO_GPUS)).start()
    user = pwd.getpwuid(os.geteuid())
    found = variables(daemon, daemon.submit(SLEEP))
    assert (found["HOME"], found["USER"], found["LOGNAME"]) == (user.pw_dir, user.pw_name, user.pw_name)
    assert found["GPULAYER_HOST"] == found["HOST"] == "127.0.0.1"
    assert found["GPULAYER_PORT"] == found["GPULAYER_PORTS"] == found["PORT"]
    assert [found[f"GPULAYER_GPU_{name}"] for name in ("UUIDS", "INDICES", "SHARE")] == ["", "", "0"]

    # A daemon or local run that is started from a replica must not warn about any of these variables.
    inherited = {name: value for name, value in found.items() if name.startswith("GPULAYER_")}
    options = UpOptions(data_dir=str(daemon.data_dir), config=str(daemon.config_path))
    assert not load_config(options, inherited, uid=0).warnings
    assert load_config(options, {"GPULAYER_PORT": "7450"}, uid=0).warnings

    found = variables(daemon, daemon.batch(SLEEP, gpus=0.25, env={"HOME": "/srv"}))
    assert (found["HOME"], found["GPULAYER_GPU_SHARE"]) == ("/srv", "0.25")
    assert found["GPULAYER_GPU_UUIDS"] == found["CUDA_VISIBLE_DEVICES"] != ""
    assert not {"GPULAYER_HOST", "GPULAYER_PORT", "GPULAYER_PORTS"} & found.keys()


def test_the_user_database_fills_in_only_missing_or_empty_variables() -> None:
    name = pwd.getpwuid(os.geteuid()).pw_name
    assert with_user({"HOME": "/srv", "USER": ""}) == {"HOME": "/srv", "USER": name, "LOGNAME": name}


@pytest.mark.full
def test_replicas_and_check_commands_get_the_variables_of_their_node(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon(config='[env]\nPROXY = "http://me:hunter2@proxy"\nCACHE = "/node"\nTZ = "UTC+1"\n').start()
    check = {"command": "printenv PROXY"}
    job = daemon.submit(SLEEP, port=False, env={"CACHE": "/job"}, check=check)
    daemon.wait_replica(job, lambda replica: replica["state"] == "ready")
    found = variables(daemon, job)
    assert (found["PROXY"], found["CACHE"], found["TZ"]) == ("http://me:hunter2@proxy", "/job", "UTC+1")
    failing = daemon.submit(SLEEP, port=False, check={"command": "printenv PROXY; false"})
    daemon.wait_job(failing, lambda status: "[redacted]" in str(status))
    shown = [daemon.job(job), daemon.job(failing), daemon.call("GET", "/v1/nodes"), daemon.log_path.read_text()]
    assert "hunter2" not in str(shown)
