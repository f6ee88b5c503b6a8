"""Which Unix account a job gets, with a real user database in a private mount namespace."""

import json
import subprocess
import sys

import pytest

from gpulayer.model.errors import InvalidRequest
from gpulayer.node.config import UpOptions
from gpulayer.node.config_loader import load_config
from gpulayer.runtime.containers.commands import Engine
from gpulayer.runtime.process.start.container import check_volumes
from gpulayer.shim.account import Account, parse_account
from tests.accounts import Accounts, open_directory

LOOK_UP = """
import json, sys
from gpulayer.runtime.process.account_lookup import AccountSettings, NoAccount, account_of
for user, settings in json.loads(sys.argv[1]):
    try:
        print(getattr(account_of(user, AccountSettings(**settings)), "name", None))
    except NoAccount as error:
        print(error)
"""
GUESTS = {"fallback_account": "guests"}
CASES = [
    ("alice", GUESTS, "alice"),
    ("carol", {}, "there is no Unix account carol"),
    ("carol", GUESTS, "guests"),
    ("alice@sso", GUESTS, "guests"),
    ("alice@sso", {}, "alice@sso is not linked to a Unix account (gpulayer cluster link-person)"),
    ("root", {}, "root is a system account"),
    ("nobody", {}, "nobody is a system account"),
    ("postgres", {}, "postgres is a system account"),
    ("postgres", GUESTS, "guests"),
    ("in-root", {}, "the primary group of in-root is privileged"),
    ("in-docker", {}, "the primary group of in-docker is privileged"),
    ("alias", {"run_as": "alice"}, "alias is the run_as account"),
    ("root", {"fallback_account": "toor"}, "for the fallback, toor has the uid of root or of the daemon"),
    ("carol", {"run_as": "alice", "fallback_account": "alias"}, "for the fallback, alias is the run_as account"),
    (None, GUESTS, "None"),
    (None, {"run_as": "root"}, "None"),
    (None, {"run_as": "postgres"}, "postgres"),
    (None, {"run_as": "carol", **GUESTS}, "there is no Unix account carol"),
]


@pytest.mark.root
def test_a_job_gets_only_an_account_that_its_user_may_have(tmp_path):
    accounts = Accounts(tmp_path)
    ids = {"alias": accounts.add("alice").uid, "guests": 990, "postgres": 105, "toor": 0}
    for name, uid in ids.items():
        accounts.add(name, uid=uid)
    accounts.add("alice@sso")
    accounts.add("in-root", gid=0)
    accounts.add("in-docker", gid=accounts.add_group("docker"))
    command = accounts.command((sys.executable, "-c", LOOK_UP, json.dumps([case[:2] for case in CASES])))
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert [line.rpartition(", and ")[2] for line in lines] == [case[2] for case in CASES]


@pytest.mark.parametrize(
    "change", [{"uid": 0}, {"uid": -1}, {"uid": 2**32 - 1}, {"gid": 0}, {"groups": [0]}, {"uid": "5"}]
)
def test_a_shim_rejects_an_account_that_would_keep_roots_ids(change):
    account = Account("alice", 1000, 1000, (1000,), "", "/bin/sh")
    assert parse_account(json.loads(json.dumps(account._asdict()))) == account
    with pytest.raises(ValueError, match="invalid or privileged id"):
        parse_account(account._asdict() | change)


@pytest.mark.parametrize(
    ("text", "problem"),
    [('run_as = "1000"', "is not an account name"), ('run_as = "a"\nfallback_account = "a"', "the same as run_as")],
)
def test_the_configuration_needs_two_different_account_names(tmp_path, text, problem):
    (tmp_path / "c.toml").write_text(f"[supervision]\n{text}\n")
    with pytest.raises(InvalidRequest, match=problem):
        load_config(UpOptions(config=str(tmp_path / "c.toml")), {}, uid=0)


@pytest.mark.parametrize(
    ("run_args", "is_confined"),
    [
        (("--ulimit", "memlock=-1", "--cap-add", "IPC_LOCK"), True),
        (("--cap-add=IPC_LOCK,SYS_ADMIN",), False),
        (("--cap-add", "SYS_PTRACE"), False),
        (("--privileged",), False),
    ],
)
def test_an_engine_whose_arguments_grant_privileges_cannot_confine_a_job(run_args, is_confined):
    engine = Engine(kind="podman", path="podman", owner="", env={}, run_args=run_args)
    assert (engine.confinement_error == "") == is_confined


@pytest.mark.root
def test_a_volume_is_mounted_only_if_root_controls_every_link_on_its_path():
    with open_directory() as home:
        for name in ("safe", "open/inner"):
            (home / name).mkdir(parents=True, mode=0o755)
        (home / "open").chmod(0o777)
        (home / "good").symlink_to("safe")
        (home / "bad").symlink_to("open/inner")
        (home / "loop").symlink_to("loop")
        volumes = {name: str(home / name) for name in ("safe", "good", "open", "open/inner", "bad", "loop", "gone")}
        problems = check_volumes(volumes, list(volumes))
    assert [name for name, problem in problems.items() if not problem] == ["safe", "good", "open"]
