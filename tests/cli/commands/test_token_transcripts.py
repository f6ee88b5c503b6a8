"""The requests and the output of the token commands and of whoami."""

from gpulayer.model.errors import NotFound
from tests.cli.commands.responses import DAY, DENIED, HOUR, NO_LEADER, NOW, UNKNOWN, caller
from tests.cli.commands.scripted_shell import InTurn

AGENT = {"gpu_hours": 40.0, "gpu_hours_used": 10.0, "gpu_hours_left": 30.0, "secrets": [], "ended_by": None}


def made(role, **more):
    token = {"id": "t-1", "token": "gpl_secret", "role": role, "user": None, "max_gpus": None}
    return token | {"expires_at_utc": None, "opens": None, "notes": [], "login_url": None} | more


def creates(role, **more):
    return {"POST /tokens": made(role, **more)}


def token(id, role="invoke", **more):
    usual = {"id": id, "role": role, "label": "", "job": None, "user": None, "created_at_utc": NOW - DAY}
    return usual | {"uses_left": None, "expires_at_utc": None, "node": None, "limits": None} | more


def tokens(*listed):
    return {"tokens": list(listed)}


def nodes(api):
    return {"GET /nodes": [{"is_self": False, "api": "10.0.0.2:7450"}, {"is_self": True, "api": api}]}


def test_options_that_do_not_fit_the_kind_of_token_send_nothing(shell):
    for options in (
        "",
        "--role read --job web",
        "--role read --manage",
        "--role read --rpm 60",
        "--role read --shared",
        "--role invoke --shared --job web",
        "--role read --gpu-hours 4",
        "--role read --secret HF_TOKEN",
        "--role agent",
        "--role read --user alice,bob",
        "--role user --user alice --same-person alice",
        "--join --role read",
        "--join --label rack",
        "--join --user alice",
        "--join --max-gpus 2",
        "--role read --uses 2",
        "--role read --advertise 10.0.0.1",
        "--role read --node gpu2",
        "--role user",
        "--role consumer",
        "--role invoke --max-gpus 2",
        "--role read --for soon",
    ):
        shell.run(f"token create {options}".strip())
    shell.assert_transcript()


def test_a_new_key_says_what_it_opens(shell):
    shell.script = creates("invoke") | {"GET /whoami": caller()}
    shell.run_with_json("token create --role invoke --label notebook")
    shell.run("token create --role invoke", {"GET /whoami": caller(role="user")}, "as a user")
    shell.run("token create --role invoke", {"GET /whoami": NO_LEADER}, "the leader is lost afterwards")
    shell.run("token create --role invoke --job web --manage --user bob --rpm 60")
    shell.run("token create --role invoke --shared", creates("invoke", notes=["it opens nothing yet"]))
    shell.run("token create --role invoke --model qwen --for 1d", creates("invoke", expires_at_utc=NOW + DAY))
    shell.run("token create --role invoke --model qwen --model llama")
    shell.run("token create --role invoke --model qwen --job web")
    for count in (8, 9):
        shell.run("token create --role invoke", creates("invoke", opens=[f"m{each}" for each in range(count)]))
    shell.assert_transcript()


def test_a_new_login_says_how_its_holder_connects(shell):
    shell.script = creates("user", user="bob") | nodes("10.0.0.1:7450")
    shell.script |= {"GET /whoami": caller(), "GET /cluster": {"authority": "sha256:ab12"}}
    line = "token create --role user --user bob"
    shell.run(f"{line} --max-gpus 2", creates("user", user="bob", max_gpus=2.0))
    shell.run(line, nodes("127.0.0.1:7450"), "the daemon listens on loopback")
    shell.run(line, nodes(None), "the daemon has no API port")
    shell.run(line, {"GET /nodes": NO_LEADER}, "the leader is lost afterwards")
    shell.run(line, creates("user", user="bob", login_url="https://gpu.example.org"), "with a public address")
    shell.run("token create --role read", creates("read"))
    shell.run("token create --role submit", creates("submit"))
    shell.run("token create --role admin", creates("admin") | {"GET /whoami": caller("token:t-9")}, "by a token")
    shell.run("token create --role admin --user bob", creates("admin", user="bob"))
    shell.assert_transcript()


def test_each_person_of_a_class_gets_a_line(shell):
    bob = made("user", user="bob", notes=["bob has no Unix account on gpu2"])
    eve = made("user", user="eve", token="gpl_other", login_url="https://gpu.example.org")
    people = {"people": [], "owners": [], "inherits": {"bob": [], "eve": []}, "unusable": {}, "silent_nodes": []}
    shell.script = nodes(None) | {"POST /tokens": InTurn(bob, eve), "GET /people": people}
    shell.run_with_json("token create --role user --user bob,eve --label course --for 90d --max-gpus 1")
    shell.assert_transcript()


def test_an_agents_token_states_its_bounds(shell):
    shell.script = creates("agent", user="alice", expires_at_utc=NOW + HOUR, notes=["it ends with your login"])
    shell.script["GET /whoami"] = caller()
    (shell.directory / "pyproject.toml").write_text("")
    shell.run_with_json("token create --role agent --for 1h --gpu-hours 2.5 --secret HF_TOKEN")
    (shell.directory / "pyproject.toml").write_text("[tool.gpulayer]\nprivate = true\n")
    line = "token create --role agent --for 1h"
    in_job = {"GPULAYER_JOB_ID": "j-train"}
    shell.run(line, when="in a private project")
    shell.run(line, when="in a job", env=in_job)
    shell.run(line, {"GET /whoami": caller(token="t-9")}, "in a job that has a token", env=in_job)
    shell.assert_transcript()


def test_a_join_token_is_printed_as_the_command_for_the_new_host(shell):
    def joins(**more):
        usual = {"id": "t-1", "token": "gpl_join", "uses_left": 1, "seed": "10.0.0.1:7451", "bind": "0.0.0.0"}
        return {"POST /join-tokens": usual | {"node": None} | more}

    shell.run_with_json("token create --join", joins())
    shell.run("token create --join --uses 8 --for 15m", joins(uses_left=8), terminal=True)
    shell.run("token create --join --advertise 127.0.0.1", joins(bind=None, seed="127.0.0.1:7451"))
    shell.run("token create --join --uses 2", joins(bind=None, uses_left=2, seed="127.0.0.1:7451"))
    shell.run("token create --join --node gpu2", joins(node="gpu2", bind=None))
    shell.assert_transcript()


def test_the_list_shows_the_scope_and_the_validity_of_each_token(shell):
    listed = tokens(
        token("t-admin", "admin", user="alice", label="laptop"),
        token("t-all", manages=True, last_used_at_utc=NOW - 90),
        token("t-own", own_services_only=True, expires_at_utc=NOW + DAY),
        token("t-shared", scope="shared_models", expires_at_utc=NOW - 1),
        token("t-web", job="web", opens_any_owner=True),
        token("t-stopped", suspended_by="admin"),
        token("t-paused", suspended_by="owner"),
        token("t-barred", is_owner_barred=True),
        token("t-lapsed", lapses_at_utc=NOW),
        token("t-lapses", lapses_at_utc=NOW + 1),
        token("t-agent", "agent", agent=AGENT),
        token("t-join", "join", uses_left=3, expires_at_utc=NOW + HOUR),
        token("t-rejoin", "join", uses_left=1, node="gpu2", expires_at_utc=NOW + HOUR),
    )
    shell.run("token list", {"GET /tokens": listed})
    shell.run_with_json("token list", {"GET /tokens": tokens(token("t-1"))})
    shell.assert_transcript()


def test_whoami_shows_the_earliest_end_of_the_access(shell):
    shell.script = {"GET /whoami": caller(), "GET /allowance": NO_LEADER}
    shell.run_with_json("whoami")
    for expiry, end in ((NOW + DAY, None), (NOW + DAY, NOW + HOUR), (NOW + HOUR, NOW + DAY)):
        who = caller(role="user", token="t-1", expires_at_utc=expiry, access_ends_at_utc=end)
        shell.run("whoami", {"GET /whoami": who})
    shell.run("whoami --json", {"GET /whoami": caller(role="agent"), "GET /allowance": {"agent": AGENT}})
    shell.assert_transcript()


def test_an_update_changes_either_a_key_or_an_agent(shell):
    key = token("t-1", notes=["it opens nothing"])
    agent = token("t-2", "agent", agent=AGENT, expires_at_utc=NOW + HOUR, notes=["it ends with your login"])
    shell.script = {"POST /tokens/t-1": key, "POST /tokens/t-2/extend": agent, "GET /whoami": caller()}
    shell.run("token update t-1")
    shell.run("token update t-1 --gpu-hours 4 --label new")
    shell.run("token update t-1 --for 1h --rpm 60")
    shell.run_with_json("token update t-1 --label new")
    shell.run("token update t-1 --rpm 60 --json")
    shell.run_with_json("token update t-2 --gpu-hours 40")
    shell.run("token update t-2 --for 1h")
    shell.run("token update t-2 --for 1h", when="in a job", env={"GPULAYER_JOB_ID": "j-train"})
    shell.run("token update gpa_secret --for 1h")
    shell.assert_transcript()


def test_a_key_is_suspended_and_restored(shell):
    shell.run_with_json("token suspend t-1", {"POST /tokens/t-1/suspend": token("t-1", notes=["gpu2 is cut off"])})
    shell.run_with_json("token restore t-1", {"POST /tokens/t-1/restore": token("t-1")})
    shell.run("token restore t-1", {"POST /tokens/t-1/restore": token("t-1", is_owner_barred=True)})
    shell.assert_transcript()


def test_a_revocation_says_what_still_works(shell):
    listed = tokens(
        token("t-key", user="bob"),
        token("t-valid", user="bob", expires_at_utc=NOW + 1),
        token("t-expired", user="bob", expires_at_utc=NOW - 1),
        token("t-nobodys"),
        token("t-agent", "agent", user="bob"),
        token("t-bob", "user", user="bob"),
        token("t-eve", "user", user="eve"),
        token("t-read", "read"),
    )
    shell.script = {"GET /tokens": listed}
    for id in ("t-key", "t-agent", "t-bob", "t-eve", "t-read"):
        shell.run(f"token revoke {id}", {f"DELETE /tokens/{id}": {}})
    shell.run("token revoke t-typo", {"DELETE /tokens/t-typo": UNKNOWN})
    shell.run("token revoke gpl_secret")
    shell.run("token revoke")
    shell.run("token revoke t-key --user bob")
    shell.assert_transcript()


def test_revoking_a_user_finds_late_keys_and_ends_the_callers_token_last(shell):
    own = token("t-own", "user", user="bob")
    other = token("t-eve", user="eve")
    rounds = InTurn(tokens(own, token("t-1", user="bob"), other), tokens(own, token("t-late", user="bob"), other))
    shell.script = {"GET /whoami": caller("bob", token="t-own"), "GET /tokens": rounds, "DELETE /tokens/t-own": {}}
    shell.script |= {"DELETE /tokens/t-1": NotFound("it has ended", hint=""), "DELETE /tokens/t-late": {}}
    shell.run("token revoke --user bob", {"GET /people/bob": DENIED})
    for gpus in (1, 0):
        person = {"notebook": {"name": "notebook-bob", "gpus": gpus}}
        shell.run("token revoke --user bob", {"GET /people/bob": person}, f"the notebook has {gpus} GPUs")
    shell.run("token revoke --user bob", {"GET /people/bob": {}}, "without a notebook")
    shell.run("token revoke --user carol")
    shell.assert_transcript()
