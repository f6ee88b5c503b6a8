"""`--gpu-model A100` on a real daemon, in each command that takes a job's options."""

import pytest

A100 = "NVIDIA A100-SXM4-80GB"
GPU = f'[[accelerators]]\nkind = "cuda"\nmodel = "{A100}"\nmemory = "80GiB"\ncount = 4\n'
SHORT = ("--gpus", "1", "--gpu-model", "A100")


def test_a_gpus_short_name_selects_it(make_daemon):
    daemon = make_daemon(config=GPU).start()
    assert daemon.cli("submit", "--dry-run", *SHORT, "--", "true").returncode == 0
    assert daemon.cli("submit", *SHORT, "--", "true").returncode == 0
    assert daemon.cli("submit", "--dry-run", "--gpus", "1", "--gpu-model", "A10", "--", "true").returncode == 1


@pytest.mark.full
def test_it_also_works_in_reruns_updates_schedules_and_files(make_daemon):
    daemon = make_daemon(config=GPU).start()
    batch = {"kind": "batch", "name": "nightly", "command": ["true"], "gpus": 1, "gpu_model": "A100"}
    assert daemon.call("POST", "/v1/resources/fits", batch | {"spread": "any"})["replicas"] == 4
    daemon.call("POST", "/v1/schedules", {"cron": "0 0 29 2 *", "spec": batch})
    daemon.call("POST", "/v1/schedules/nightly/run", {})
    daemon.wait_ended(daemon.batch(["true"], name="again"))
    daemon.cli_json("job", "rerun", "again", *SHORT, "--detach")
    daemon.submit(["sleep", "300"], name="updated", port=False)
    daemon.client().job("updated").update(gpus=1, gpu_model="A100")
    file = daemon.home / "cluster.toml"
    file.write_text('[services.applied]\ncommand = ["sleep", "300"]\nno-port = true\ngpus = 1\ngpu-model = "A100"\n')
    for _ in range(2):
        daemon.cli_json("apply", str(file))
    assert daemon.job("applied")["revision"] == 1
    for name in ("nightly", "again", "updated", "applied"):
        assert daemon.client().job(name).spec()["gpu_model"] == ["A100", A100], name
