"""A training that resumes through `latest` finds a whole save there after a kill or a power failure."""

import os
import signal
import sys

import pytest

from gpulayer.shim.linux import boot_id
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts

TRAINING = """
import os, pathlib, sys, time, zipfile
kind, ending = sys.argv[1:]
os.chdir("ck")
pointer = pathlib.Path("latest.txt" if kind == "text" else "latest")
if os.environ["GPULAYER_ATTEMPT"] != "1":
    save = pathlib.Path(pointer.read_text().strip() if kind == "text" else pointer)
    print("resumed at", zipfile.ZipFile(save / "model.pt").read("step").decode() if save.exists() else 0)
    sys.exit()
for step in ("1050", "1080"):
    os.mkdir(f"step_{step}")
    with zipfile.ZipFile(f"step_{step}/model.pt", "w") as archive:
        archive.writestr("step", step)
    pathlib.Path(f"step_{step}/optimizer").write_text("state")
    if kind == "text":
        pointer.write_text(f"step_{step}\\n")
    else:
        pointer.unlink(missing_ok=True)
        pointer.symlink_to(f"step_{step}")
    time.sleep(0.02)
if ending.endswith("damaged"):
    os.truncate("step_1080/model.pt", 20)
print("saved", flush=True)
if ending.startswith("killed"):
    os.kill(os.getpid(), 9)
time.sleep(300)
"""


def train(daemon, kind, ending):
    return daemon.batch([sys.executable, "-c", TRAINING, kind, ending], checkpoint="ck", retries=1)


def resumed_at(daemon, job):
    assert daemon.wait_ended(job)["state"] == "succeeded", daemon.output(job)
    return int(daemon.output(job)[-1].removeprefix("resumed at "))


def fail_power(daemon):
    pids = daemon.all_on_host()
    daemon.kill9()
    for number in (signal.SIGSTOP, signal.SIGKILL):  # no shim may record the end of its run
        for pid in pids:
            os.kill(pid, number)
    for path in (*daemon.data_dir.glob("sandboxes/*/runs/*"), *daemon.data_dir.glob("sandboxes/*/shim.json")):
        path.write_bytes(path.read_bytes().replace(boot_id().encode(), b"0" * len(boot_id())))


def test_a_training_resumes_at_its_last_whole_save_after_a_power_failure(make_daemon):
    daemon = make_daemon().start()
    cases = {("link", "whole"): 1080, ("text", "whole"): 1080, ("link", "damaged"): 1050, ("text", "damaged"): 1050}
    jobs = {case: train(daemon, *case) for case in cases}
    wait_for(lambda: all(daemon.output(job) for job in jobs.values()))
    fail_power(daemon)
    daemon.start()
    assert {case: resumed_at(daemon, job) for case, job in jobs.items()} == cases

    # The earlier attempt keeps its own pointer, beside the save that was set aside.
    job = jobs["text", "damaged"]
    assert "'latest.txt' now names the previous save" in daemon.cli("job", "logs", job).stdout
    assert daemon.cli("job", "cp", f"{job}:ck/latest.txt", "-", "--attempt", "1").stdout == "step_1080\n"


@pytest.mark.full
@pytest.mark.parametrize("kind", ["link", "text"])
def test_a_training_resumes_at_its_last_save_after_a_kill(daemon, kind):
    assert resumed_at(daemon, train(daemon, kind, "killed")) == 1080


@pytest.mark.full
@pytest.mark.parametrize("kind", ["link", "text"])
@pytest.mark.parametrize("source", ["sandbox", "copy"])
def test_another_node_gets_the_pointer_to_the_previous_save(tmp_path, kind, source):
    hosts = Hosts(tmp_path, 2, config=ONE_GPU)
    try:
        new, old = hosts.start().all
        new.call("POST", f"/v1/nodes/{new.name}/cordon", {})
        job = train(new, kind, "damaged")
        wait_for(lambda: new.output(job))
        if source == "sandbox":
            new.call("POST", f"/v1/nodes/{new.name}/uncordon")
        new.call("POST", f"/v1/nodes/{old.name}/drain", {})
        if source == "copy":
            wait_for(lambda: "drained" in new.call("GET", f"/v1/nodes/{old.name}")["marks"])
            old.kill9()
            new.call("POST", f"/v1/nodes/{new.name}/uncordon")
        assert resumed_at(new, job) == 1050
    finally:
        hosts.end()
