"""--node and resources list --fits on a cluster of real daemons."""

import pytest

import gpulayer as gl
from tests.integration.local_cluster import Hosts

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2)
    try:
        yield hosts.start()
    finally:
        hosts.end()


def test_a_pinned_job_runs_on_its_node_and_an_update_moves_it(hosts):
    first, second = hosts.all
    client = first.client()
    job = client.submit(gl.service(["sleep", "300"], name="pinned", port=False, node=second.name))
    assert first.wait_replica(job.id, lambda replica: replica["state"] == "ready")["node"] == second.name
    (explained,) = first.cli_json("job", "explain", "pinned")["replicas"]
    assert (first.name, "pinned_elsewhere") in [(each["node"], each["code"]) for each in explained["refusals"]]
    assert first.cli("job", "update", "pinned", "--node", "absent").returncode != 0
    first.cli_json("job", "update", "pinned", "--node", first.name, "--detach")
    first.wait_replica(job.id, lambda replica: (replica["state"], replica["node"]) == ("ready", first.name))
    first.cancel(job.id)


def test_an_unknown_node_is_refused_with_the_nearest_name(hosts):
    first, second = hosts.all
    with pytest.raises(gl.NotFound) as raised:
        second.client().submit(gl.batch(["true"], node=f"{first.name}x"))
    assert first.name in raised.value.hint


def test_fits_reads_options_and_job_files_through_any_node(hosts, tmp_path):
    first, second = hosts.all
    file = tmp_path / "job.toml"
    file.write_text(f'service = true\ncommand = ["serve"]\nnode = "{first.name}"\nspread = "any"\ncpus = 0.25\n')
    found = second.cli_json("resources", "list", "--fits", "--file", str(file))
    count = found["replicas"]
    assert {each["node"]: each["replicas"] for each in found["nodes"]} == {first.name: count, second.name: 0}
    for replicas, fits in ((count, True), (count + 1, False)):
        request = gl.batch(["true"], replicas=replicas, node=first.name, spread="any", cpus=0.25)
        assert second.client().dry_run(request)["fits"] is fits
        assert second.client().fits(request) == found
    assert second.cli("resources", "list", "--fits").stdout.startswith("2 replicas")
    assert "no GPU" in second.cli("resources", "list", "--fits", "--gpus", "1").stdout
    assert second.cli("resources", "list", "--gpus", "1").returncode == 2
