"""`apply --wait`, and the handover of a model name from a pruned service to a new one."""

import http.client
import json
import shlex
import threading
from collections import Counter
from contextlib import closing, contextmanager

import pytest

from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.traffic import SERVER, gateway_port
from tests.optional.apply.applying import live_names, run, write


def service(name, *lines, model="chat", first="true"):
    command = json.dumps(["sh", "-c", f"{first} && LABEL={name}- exec {shlex.join(SERVER)}"])
    return "\n".join((f"[services.{name}]", f"command = {command}", f'model = "{model}"', "public = true", *lines, ""))


def ask(port):
    response = request(port, "POST", "/v1/chat/completions", {"model": "chat"}, {})
    return response.json["replica"].partition("-")[0] if response.status == 200 else response.body


@contextmanager
def asking(node):
    """Count who answers the requests for the model `chat`, from two clients that never retry."""
    port, answers, has_ended = gateway_port(node), Counter(), threading.Event()
    wait_for(lambda: ask(port) == "old")

    def keep_asking():
        while not has_ended.wait(0.002):
            try:
                answers[ask(port)] += 1
            except OSError as error:
                answers[repr(error)] += 1

    threads = [threading.Thread(target=keep_asking) for _ in range(2)]
    for each in threads:
        each.start()
    try:
        yield answers
    finally:
        has_ended.set()
        for each in threads:
            each.join()


def test_wait_ends_when_a_change_has_taken_effect_and_fails_if_it_rolls_back(node, files):
    run(node, "apply", "--wait", files(a=service("old")))
    assert node.job("old")["state"] == "running"
    failed = node.cli("apply", files(a=service("old", first="exit 3")), "--wait", "1m")
    assert (failed.returncode, "revision 2 of old is rolled back" in failed.stderr) == (1, True), failed.stderr
    # A second wait has no change to make, and must still not succeed.
    directory = files(a=service("old", first="sleep 300"))
    assert [node.cli("apply", directory, "--wait", "0.3s").returncode for _ in range(2)] == [124, 124]
    run(node, "apply", files(a="[quotas]\nann = 1"), "--prune", "--wait")
    assert node.job("old")["state"] == "cancelled"


@pytest.mark.full
def test_wait_fails_for_a_new_service_that_keeps_crashing_also_when_it_is_repeated(node, files):
    directory = files(a=service("new", first="exit 3"))
    for _ in range(2):
        done = node.cli("apply", directory, "--wait")
        assert (done.returncode, "new is crash-looping" in done.stderr) == (1, True), done.stderr


@pytest.mark.parametrize("through", ["name", pytest.param("route", marks=pytest.mark.full)])
def test_a_new_service_is_ready_before_it_takes_over_a_name(node, files, tmp_path, through):
    def table(name, **options):
        if through == "name":
            return service(name, **options)
        return service(name, model=f"{name}-model", **options) + f'[routes.chat]\ntargets = "{name}"'

    run(node, "apply", files(a=table("old")), "--wait")
    directory = files(a=table("new", first=f"until [ -e {tmp_path}/go ]; do sleep 0.05; done"))
    with asking(node) as answers:
        assert "(stops 1 replica once services.new is ready)" in run(node, "apply", directory, "--prune", "--dry-run")
        waited = node.cli("apply", directory, "--prune", "--wait", "0.5s")
        assert (waited.returncode, "services.old keeps serving" in waited.stderr) == (124, True), waited.stderr
        assert live_names(node) == {"old", "new"}
        with closing(http.client.HTTPConnection("127.0.0.1", gateway_port(node), timeout=60)) as connection:
            connection.request("GET", "/s/old/stream?n=40&pause=0.1")
            stream = connection.getresponse()
            (tmp_path / "go").touch()
            run(node, "apply", directory, "--prune")
            assert stream.read().count(b"data:") == 40
        wait_for(lambda: answers["new"] > 20)
    assert (answers.keys(), live_names(node)) == ({"old", "new"}, {"new"})
    assert run(node, "apply", directory, "--prune") == ""


def test_on_a_full_cluster_the_old_service_stops_first_and_the_queue_does_not_get_its_gpu(node, files):
    run(node, "apply", files(a=service("old", "gpus = 1")), "--wait")
    queued = node.batch(["sleep", "300"], gpus=1)
    directory = files(a=service("new", "gpus = 1"))
    with asking(node) as answers:
        shown = run(node, "apply", directory, "--prune", "--wait")
        wait_for(lambda: answers["new"] > 20)
    assert "- services.old  (stops 1 replica first, because services.new cannot start beside it)" in shown
    assert (answers.keys(), node.job(queued)["state"]) == ({"old", "new"}, "waiting")
    node.cancel(queued)


@pytest.mark.full
@pytest.mark.parametrize(
    ("new", "code"),
    [
        (service("new", 'restart = "never"', first="exit 3"), 1),
        (service("new", "min-replicas = 0", "max-replicas = 1", "max-restarts = 1", first="exit 3"), 1),
        (service("new", "gpus = 2"), 124),
    ],
    ids=["fails", "fails-autoscaled", "never-fits"],
)
def test_the_old_service_stays_until_the_new_one_is_repaired(node, files, new, code):
    run(node, "apply", files(a=service("old", "gpus = 1")), "--wait")
    with asking(node) as answers:
        done = node.cli("apply", files(a=new), "--prune", "--wait", "1m" if code == 1 else "1s")
        assert (done.returncode, answers.keys()) == (code, {"old"}), done.stderr
        run(node, "apply", files(a=service("new", "min-replicas = 0", "max-replicas = 1")), "--prune", "--wait")
        wait_for(lambda: answers["new"] > 20)
    assert answers.keys() == {"old", "new"}


@pytest.mark.full
@pytest.mark.parametrize(
    ("before", "after", "stops_first"),
    [
        (service("old", "gpus = 2"), service("new", "gpus = 1", "replicas = 2", 'spread = "any"'), True),
        (
            service("old", "gpus = 2"),
            service("new", "gpus = 1", model="a")
            + service("newer", "gpus = 1", model="b")
            + "[routes.chat]\ntargets = { new = 1, newer = 1 }",
            True,
        ),
        (service("old", "gpus = 1") + service("other", "gpus = 1", model="a"), service("new", "gpus = 2"), True),
        (
            service("old", "gpus = 1") + service("other", "gpus = 1", model="a"),
            service("new", "gpus = 1", "replicas = 2", 'spread = "any"'),
            False,
        ),
    ],
    ids=["smaller-replicas", "two-services", "room-of-two", "room-of-another-first"],
)
def test_all_room_that_a_prune_frees_goes_to_the_new_services(daemon, tmp_path, before, after, stops_first):
    run(daemon, "apply", write(tmp_path / "set", a=before), "--wait")
    queued = daemon.batch(["sleep", "300"], gpus=1)
    with asking(daemon) as answers:
        found = daemon.cli_json("apply", write(tmp_path / "set", a=after), "--prune", "--wait", "1m")
        wait_for(lambda: answers["new"] > 5)
    assert [each["stops_first"] for each in found["handovers"]] == [stops_first]
    assert [each["warning"] for each in found["changes"] if each["warning"]] == []
    assert (answers.keys() - {"newer"}, daemon.job(queued)["state"]) == ({"old", "new"}, "waiting")


@pytest.mark.full
def test_a_handover_can_be_reverted_at_once_and_two_services_can_swap_their_names(node, files):
    first = service("old", "gpus = 1") + service("second", model="spare")
    run(node, "apply", files(a=first), "--wait")
    run(node, "apply", files(a=service("new", "gpus = 1") + service("second", model="spare")), "--prune")
    run(node, "apply", files(a=first), "--prune", "--wait")
    wait_for(lambda: ask(gateway_port(node)) == "old")
    directory = files(a=service("old", "gpus = 1", model="spare") + service("second"))
    run(node, "apply", directory)
    wait_for(lambda: ask(gateway_port(node)) == "second")
    assert run(node, "apply", directory) == ""
