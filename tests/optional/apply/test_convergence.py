"""After an apply the cluster equals the files, whatever it had before and whatever people have done by hand.

The oracle is a second daemon, which is empty before it gets the same files.
"""

import json
from contextlib import suppress
from random import Random

import pytest
import tomlkit

import gpulayer as gl
from gpulayer.optional.apply.cli.files import read_entries
from gpulayer.optional.apply.cli.sender import Sender
from gpulayer.optional.apply.cli.to_toml import toml_of
from tests.fakes.hub import chat_model
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import Daemon, wait_for
from tests.optional.apply.applying import write
from tests.suite import simulator_seeds, sized

# No node has this label, so nothing starts.
NOWHERE = {"labels": {"nowhere": "1"}}
IN_A_SERVICE = {
    "priority": [10, 70],
    "public": [True],
    "shared": [True],
    "hold-timeout": ["5s", "1m"],
    "env": [{"A": "1"}, {"A": "2", "B": ""}],
    "stop-grace": ["1s", "7s"],
    "cpus": [0.5, 1],
    "secret": ["HOOK"],
    "max-replicas": [2, 3],
    "check": [{"interval": "9s", "path": "/up"}],
    "paused": [True, False],
}
BY_HAND = [
    {"public": True},
    {"private": True},
    {"priority": 33},
    {"env": {"A": "by hand"}},
    {"max_replicas": 4},
    {"memory": "3GiB"},
    {"model": ["by-hand"]},
    {"command": ["by", "hand"]},
    {"check": gl.Check("/by-hand")},
    {"stop_grace_seconds": 99},
]


def some(random, options):
    return {key: random.choice(values) for key, values in options.items() if random.random() < 0.3}


def random_files(random):
    def named(*names):
        return [name for name in names if random.random() < 0.7]

    services = {
        name: {"command": ["serve", str(random.randrange(2))], "model": f"model of {name}", **NOWHERE}
        | some(random, IN_A_SERVICE | {"replicas": [1, 2]})
        for name in named("s1", "s2", "s3")
    }
    models = {
        name: {"source": f"org/{name}"}
        | some(random, IN_A_SERVICE | {"arguments": [["--seed", "1"]], "paused": [True]})
        for name in named("m1", "m2")
    }
    targets = [*services, *models]
    routes = {
        name: {"targets": {each: random.randint(1, 9) for each in random.sample(targets, 2)}}
        | some(random, {"shared": [True], "fallbacks": targets})
        for name in named("r1", "r 2")
        if len(targets) > 1
    }
    schedule = {"timezone": ["Asia/Tokyo"], "retries": [2], "paused": [True, False], "begin": ["2100-01-01"]}
    return {
        "services": services,
        "models": models,
        "routes": routes,
        "schedules": {
            name: {"command": ["true"], "cron": random.choice(["0 0 29 2 *", "1 1 29 2 *"])} | some(random, schedule)
            for name in named("c1", "c2")
        },
        "quotas": {name: random.randint(1, 3) for name in named("ann")},
        "limits": {name: {"max-cpus": 8} | some(random, {"max-priority": [20, "unlimited"]}) for name in named("bob")},
        "notifications": {
            name: {"format": "slack", "webhook-secret": "HOOK", "events": random.choice([[], ["node.lost"]])}
            for name in named("ops")
        },
        "policy": {"half-life": "2d"} | some(random, {"idle-timeout": ["1h"], "max-queued-jobs": [100]}),
    }


def change_by_hand(random, client):
    """Change or remove something that exists. What is refused does not matter."""
    jobs, exported = [client.job(each["id"]) for each in client.jobs()], client.export()
    actions = [lambda: client.set_policy(half_life_seconds=random.randint(1, 9) * 3600)]
    for job in jobs:
        actions += [lambda job=job: job.update(**random.choice(BY_HAND))] * 4
        actions += [lambda job=job: job.scale(random.randrange(3)), job.rollback, job.cancel]
    for name in exported["schedules"]:
        actions += [lambda name=name: random.choice([client.pause_schedule, client.remove_schedule])(name)]
    for name in exported["routes"]:
        actions += [lambda name=name: client.set_route(name, random.choice(jobs).name) if jobs else None]
    actions += [lambda name=name: client.set_quota(name, 7) for name in exported["quotas"]]
    actions += [lambda name=name: client.remove_quota(name) for name in exported["quotas"]]
    with suppress(gl.GpulayerError):
        random.choice(actions)()
    wait_for(lambda: all(each["state"] != "stopping" for each in client.jobs()))


def apply(client, path):
    """Do what the command does, without starting a process."""
    found = Sender(client, read_entries(str(path)), prune=True, adopt=False).commit()
    wait_for(lambda: all(each["state"] != "stopping" for each in client.jobs()))
    return found["changes"]


def without_kept_pauses(tables, actual, expected):
    """Remove the one difference that docs/operate/apply.md allows: a pause by hand, and the count during it."""
    described = tables["services"] | tables["models"] | tables["schedules"]
    for section in ("services", "schedules"):
        for name, each in actual[section].items():
            if each.get("paused") and name in expected[section]:
                each["spec"].pop("replicas", None)
                expected[section][name]["spec"].pop("replicas", None)
                if "paused" not in described[name]:
                    del each["paused"]


def without_plan_requests(exported):
    """Remove the request's digest from each model's record. A change in place keeps it, to restart nothing."""
    for each in exported["services"].values():
        if record := each["spec"].get("env", {}).get("SERVE_PLAN"):
            each["spec"]["env"]["SERVE_PLAN"] = json.loads(record) | {"request": ""}
    return exported


@pytest.fixture(scope="module")
def empty(node, hub, tmp_path_factory):
    for name in ("m1", "m2"):
        hub.add(f"org/{name}", chat_model())
    home = tmp_path_factory.mktemp("empty")
    daemon = Daemon(
        home, config=ONE_GPU.replace("GPU-a", "GPU-e"), env=hub.env(home / "hf") | {"PATH": node.env["PATH"]}
    )
    try:
        daemon.start().client().set_secret("HOOK", "http://127.0.0.1:1/")
        # Models can be planned for a cordoned node, and do not start there.
        for each in (node, daemon):
            each.client().cordon(each.name)
        yield daemon
    finally:
        daemon.end()


@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=1, full=3))
def test_after_an_apply_the_cluster_equals_the_files(node, empty, files, tmp_path, seed):
    random, client, oracle = Random(seed), node.client(), empty.client()
    for _ in range(sized(gate=2, full=10)):
        tables = random_files(random)
        directory = write(tmp_path / "set", a=tomlkit.dumps(tables))
        apply(client, directory)
        for _ in range(random.randrange(15)):
            change_by_hand(random, client)
        apply(client, directory)

        apply(oracle, directory)
        actual, expected = without_plan_requests(client.export()), without_plan_requests(oracle.export())
        without_kept_pauses(tables, actual, expected)
        assert actual == expected
        oracle.apply({}, "set", prune=True)
        wait_for(lambda: not oracle.jobs())

        assert apply(client, directory) == []
        assert apply(client, write(tmp_path / "exported", a=toml_of(client.export()))) == []
        client.apply({}, "exported")  # or it would protect all these objects from the next prune
