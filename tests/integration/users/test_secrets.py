"""Follow a secret through a cluster of real daemons: who gets it, and that it is found nowhere else."""

import base64
import json
import os
import signal

import pytest

from gpulayer.runtime.pki.secret_keys import _cluster_key
from gpulayer.runtime.storage.order_store import FILE_NAME as ORDERS
from gpulayer.wire.backup import read_backup
from tests.integration.daemon import Daemon, environment, living, wait_for
from tests.integration.leaks import FINGERPRINT, command_lines, files_below, fingerprint, holding, responses
from tests.integration.local_cluster import Hosts, once_led
from tests.own_ports import free_port


def new_value():
    return f"hf_X{os.urandom(16).hex()}"


def succeeds(daemon, *words, **more):
    done = daemon.cli(*words, **more)
    assert done.returncode == 0, done.stderr
    return done


def seen(path):
    return path.read_text().split() if path.exists() else []


def recording(path):
    return ["sh", "-c", f"{FINGERPRINT} >>{path}; exec sleep 1000"]


def crash(pid, runs):
    """Kill a run, and return the fingerprint that the next one records."""
    before = len(seen(runs))
    os.kill(pid, signal.SIGKILL)
    return wait_for(lambda: seen(runs)[before:])[0]


@pytest.mark.full
def test_the_search_finds_a_value_that_was_passed_with_env(make_daemon, tmp_path):
    daemon, value = make_daemon().start(), new_value()
    daemon.wait_ready(daemon.submit(["sleep", "1000"], name="web", port=False, env={"TOKEN": value}))
    found = holding(value, responses(daemon, job="web", bodies={}, last=("cancel",), without=("leave",)))
    assert {"spec", "history", "backup"} <= set(found)
    assert any("orders" in name for name in holding(value, files_below(tmp_path)))


@pytest.mark.full
@pytest.mark.production_timing
def test_a_value_reaches_its_job_and_nothing_else(cluster, tmp_path):
    hosts, one, two = cluster(3), new_value(), new_value()
    leader = hosts.leader()
    worker, other = (each for each in hosts.all if each is not leader)
    runs, outputs = tmp_path / "runs", {}

    def cli(daemon, *words, **more):
        done = succeeds(daemon, *words, **more)
        outputs[f"{len(outputs)}: {words}"] = (done.stdout + done.stderr).encode()
        return done.stdout

    def search(*daemons, without=None):
        places = dict(outputs)
        for daemon in daemons:
            changing = ("cancel", "stop", "hold", "restart", "cordon", "drain", "block", "remove_node", "rollback")
            bodies = {"exec_in_replica": {"command": ["true"]}, "download_files": {"path": "."}}
            bodies["set_secret"] = {"value": [one, two], one: two}
            skipped = ("leave", *changing) if without is None else without
            got = responses(daemon, job="web", bodies=bodies, last=(*changing, "leave"), without=skipped)
            assert got["job_status"].startswith(b"HTTP/1.1 200")
            places |= {f"{daemon.name}: {id}": response for id, response in got.items()}
        places |= files_below(tmp_path) | command_lines()
        assert holding(one, places) + holding(two, places) == []

    cli(other, "secret", "set", "TOKEN", stdin=f"{one}\n")
    hooks = {"--setup": "setup", "--pre-stop": "stop", "--check-command": "check"}
    options = [word for flag, name in hooks.items() for word in (flag, f"{FINGERPRINT} >>{tmp_path / name}")]
    options += ["--name", "web", "--node", worker.name, "--secret", "TOKEN", "--lost-after", "10m"]
    cli(other, "submit", "--service", "--no-port", *options, "--", *recording(runs))
    assert cli(other, "job", "exec", "web", "--", "sh", "-c", FINGERPRINT).strip() == fingerprint(one)
    first = other.replica("web")["pid"]
    assert first in (holders := {pid for pid in living() if f"TOKEN={one}".encode() in environment(pid)})
    assert not holders & {*(each.pid for each in hosts.all), *worker.shims_on_host()}
    assert [each for each in hosts.all if b"ciphertext" in (each.data_dir / ORDERS).read_bytes()] == [worker]
    search(leader, worker)

    cli(other, "secret", "set", "TOKEN", stdin=two)
    (listed,) = json.loads(cli(other, "secret", "list", "--json"))
    assert (listed["version"], [job["version"] for job in listed["jobs"]]) == (2, [1])
    assert other.replica("web")["pid"] == first

    # Without a quorum, a restarted daemon restarts the replica with the value of its revision.
    for each in (leader, other):
        each.kill9()
    worker.restart9()
    assert crash(first, runs) == fingerprint(one)

    other.start()
    hosts.leader(other_than=leader)
    once_led(lambda: other.call("GET", "/v1/secrets"))
    other.wait_ready("web")
    cli(other, "job", "update", "web", "--renew", "--min-healthy", "0s")
    wait_for(lambda: seen(tmp_path / "stop"))
    assert seen(runs) == [fingerprint(each) for each in (one, one, two)]
    assert seen(tmp_path / "setup") == [fingerprint(one), fingerprint(two)]
    assert seen(tmp_path / "stop") == [fingerprint(one)]
    assert set(seen(tmp_path / "check")) == {fingerprint(one), fingerprint(two)}
    cli(other, "cluster", "backup", str(tmp_path / "backup"))
    outputs["the backup's state"] = base64.b64decode(json.loads((tmp_path / "backup").read_text())["state"])
    search(other)

    # As documented: without a key file, a backup holds the key too.
    state = read_backup((tmp_path / "backup").read_bytes(), "backup").state
    current = state.secrets[listed["owner"]]["TOKEN"].versions[-1].value
    assert _cluster_key(state.authority).open(current).rstrip(b"\0") == two.encode()

    hosts.end()
    restored = Daemon(tmp_path / "restored", name=worker.name, peer_port=free_port())
    hosts.all.append(restored)
    cli(restored, "cluster", "restore", str(tmp_path / "backup"), "--name", worker.name)
    restored.start()
    assert wait_for(lambda: seen(runs)[3:]) == [fingerprint(two)]
    restored.wait_ready("web")
    search(restored, without=())


def test_a_key_file_keeps_values_from_backups_and_from_nodes_without_it(tmp_path):
    value, key, runs = new_value(), os.urandom(32).hex(), tmp_path / "runs"
    (tmp_path / "key").write_text(f"{key}\n")
    config = f'secrets_key_file = "{tmp_path / "key"}"\n'
    hosts = Hosts(tmp_path, 1, config=config).start()
    try:
        keyless = hosts.join(hosts[1])
        assert keyless.client().set_secret("TOKEN", value)["key"] != "cluster"
        failed = keyless.wait_ended(keyless.batch(recording(runs), secrets=["TOKEN"], node="n2"))
        assert (failed["reason"]["code"], seen(runs)) == ("secret_unavailable", [])
        assert "secrets_key_file" in failed["reason"]["hint"]

        keyless.stop()
        keyless.config_path.write_text(hosts[1].config_path.read_text())
        keyless.start().batch(recording(runs), secrets=["TOKEN"], node="n2")
        assert wait_for(lambda: seen(runs)) == [fingerprint(value)]

        succeeds(keyless, "cluster", "backup", str(tmp_path / "backup"))
        state = read_backup((tmp_path / "backup").read_bytes(), "backup").state
        ((secret,),) = (own.values() for own in state.secrets.values())
        assert _cluster_key(state.authority).open(secret.versions[0].value) is None
        files = files_below(tmp_path)
        assert (holding(value, files), holding(key, files)) == ([], [str(tmp_path / "key")])
    finally:
        hosts.end()


def test_a_secret_within_a_variable_is_filled_in_verbatim_and_stored_nowhere(daemon, tmp_path):
    password = new_value() + "$DB_HOST${PGPASSWORD}\\1"
    daemon.client().set_secret("db-password", password)
    daemon.submit(["sleep", "1000"], name="db", private=True)
    url = "TOKEN=postgresql://app:${PGPASSWORD}@${DB_HOST}/${OTHER}$PGPASSWORD"
    options = "--uses", "db", "--secret", "db-password=PGPASSWORD", "--env", url
    done = succeeds(daemon, "submit", *options, "--", "sh", "-c", FINGERPRINT)
    assert done.stdout.split() == [fingerprint(f"postgresql://app:{password}@127.0.0.1/${{OTHER}}$PGPASSWORD")]
    assert "in clear" not in done.stderr
    assert holding(password[:36], files_below(daemon.home) | command_lines()) == []
