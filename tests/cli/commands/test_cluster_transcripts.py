"""The requests and the output of cluster status, the rotations, sign-in and audit."""

from gpulayer.model.errors import PermissionDenied
from tests.cli.commands.responses import DAY, HOUR, NO_LEADER, NOW
from tests.cli.commands.scripted_shell import InTurn

LOG = {"node": "gpu1", "last_index": 90, "snapshot_index": 40, "last_write_seconds": 0.0023}
SETTINGS = {
    "issuer": "https://id.example.org",
    "client_id": "gpulayer",
    "has_client_secret": True,
    "allow": ["user=group:ml", "admin=email:alice@example.org"],
    "page_urls": [],
    "redirect_uris": ["https://10.0.0.1:7450/ui/sign-in"],
    "groups_claim": "groups",
    "scopes": ["openid", "email"],
    "has_ca": False,
    "token_seconds": 12 * HOUR,
    "key_seconds": 30 * DAY,
}


def names(count):
    return [f"gpu{number}" for number in range(1, count + 1)]


def cluster(**more):
    usual = {"cluster_id": "c-1", "leader": "gpu1", "term": 3, "index": 88, "generation": 1, "nodes": 3}
    usual |= {"log_unknown": None, "log": None, "authority": None, "members": [], "others": {}, "ca_rotation": None}
    return usual | {"keys": {"ring": [], "rotation": None}} | more


def member(name, part, match, lag, seconds, remark=""):
    usual = {"name": name, "part": part, "state": "alive", "remark": remark}
    return usual | {"match": match, "lag": lag, "answered_seconds_ago": seconds}


def key(id, age, *, seals, exposed=False):
    return {"id": id, "installed_at_utc": NOW - age, "seals": seals, "exposed": exposed}


def rotation(step, waiting, *, finishes):
    return {"step": step, "finishes": finishes, "new_authority": "sha256:new", "waiting_for": names(waiting)}


def test_the_status_shows_members_versions_and_the_log(shell):
    members = [
        member("gpu1", "leader", 90, 0, None),
        member("gpu2", "voter", 90, 0, 0.9),
        member("gpu3", "voter", 83, 7, 1.0, "its disk is slow"),
        member("gpu4", "standby", None, None, 125.4),
    ]
    versions = [
        {"gpulayer_version": None, "supported_level": None, "nodes": names(11)},
        {"gpulayer_version": "0.8.0", "supported_level": 8, "nodes": names(10)},
    ]
    others = dict.fromkeys(names(10)[4:], "there are enough voters")
    whole = cluster(members=members, versions=versions, others=others, generation=2, feature_level=7)
    whole |= {"authority": "sha256:old", "log": LOG | {"waiting_write_seconds": 0.9}}
    shell.run_with_json("cluster status", {"GET /cluster": whole})
    alone = cluster(leader=None, log_unknown="the cluster has no leader")
    shell.run("cluster status", {"GET /cluster": alone})
    shell.run("cluster status", {"GET /cluster": alone | {"log": LOG | {"waiting_write_seconds": 1.0}}})
    shell.assert_transcript()


def test_the_status_shows_each_step_of_a_rotation(shell):
    for step, waiting, finishes in (
        ("trusting", 5, False),
        ("trusting", 0, False),
        ("issuing", 6, True),
        ("issuing", 0, True),
        ("retiring", 1, True),
    ):
        shell.run("cluster status", {"GET /cluster": cluster(ca_rotation=rotation(step, waiting, finishes=finishes))})
    installing = [key("k-old", DAY, seals=True, exposed=True), key("k-new", 5, seals=False)]
    using = [key("k-old", DAY, seals=False, exposed=True), key("k-new", 5, seals=True)]
    shell.run("cluster status", {"GET /cluster": cluster(keys={"ring": installing, "rotation": "installing"})})
    shell.run("cluster status", {"GET /cluster": cluster(keys={"ring": using, "rotation": "using"})})
    shell.run_with_json("cluster rotate-keys", {"POST /cluster/rotate-keys": {"ring": installing}})
    shell.assert_transcript()


def test_a_rotation_of_the_authority_is_followed_to_its_end(shell):
    states = ("alive", "suspect", "left", "dead")
    shell.script["GET /nodes"] = [{"name": name, "state": state} for name, state in zip(names(4), states, strict=True)]
    trusting = rotation("trusting", 2, finishes=False)
    trusted = cluster(ca_rotation=rotation("trusting", 0, finishes=False))
    shell.run_with_json("cluster rotate-ca", {"POST /cluster/rotate-ca": trusting, "GET /cluster": trusted})
    issuing = rotation("issuing", 1, finishes=True)
    shell.script |= {"POST /cluster/rotate-ca": issuing, "GET /nodes": []}
    between = cluster(ca_rotation=rotation("retiring", 0, finishes=True))
    slow = InTurn(*[cluster(ca_rotation=issuing)] * 45, cluster(log_unknown="no leader"), between, cluster())
    shell.run_with_json("cluster rotate-ca --finish", {"GET /cluster": slow})
    old = PermissionDenied("the certificate is from another CA", hint="log in again", code="wrong_authority")
    shell.run_with_json("cluster rotate-ca --finish", {"GET /cluster": old})
    shell.run("cluster rotate-ca --finish", {"GET /cluster": NO_LEADER})
    shell.assert_transcript()


def test_sign_in_shows_and_removes_the_settings(shell):
    other = SETTINGS | {"has_client_secret": False, "has_ca": True, "allow": [], "page_urls": ["https://gpu.example"]}
    shell.run_with_json("cluster sign-in", {"GET /cluster/sign-in": {"settings": SETTINGS}})
    shell.run("cluster sign-in", {"GET /cluster/sign-in": {"settings": other}})
    shell.run("cluster sign-in --off", {"GET /cluster/sign-in": {"settings": None}, "DELETE /cluster/sign-in": {}})
    shell.run("cluster sign-in --off --client-id other")
    shell.assert_transcript()


def test_sign_in_sends_only_the_given_settings(shell):
    shell.script = {"POST /cluster/sign-in": SETTINGS}
    (shell.directory / "secret.txt").write_text(" hunter2\n")
    (shell.directory / "ca.pem").write_text("CERTIFICATE\n")
    for options in (
        "--issuer https://id.example.org --client-id gpulayer --client-secret-file secret.txt --ca-file ca.pem",
        "--public-client --ca-file none --scope none --page-url none",
        "--groups-claim roles --scope email --page-url https://gpu.example --tokens-for 1h --keys-for 2d",
    ):
        shell.run(f"cluster sign-in {options} --json")
    shell.run("cluster sign-in --client-secret-file - --json", stdin="piped\n")
    shell.run("cluster sign-in --client-secret-file - --json", stdin="typed\n", terminal=True)
    shell.run("cluster sign-in --client-secret-file -", stdin=" \n")
    shell.run("cluster sign-in --client-secret-file hunter2")
    shell.run("cluster sign-in --client-secret-file secret.txt --public-client")
    shell.assert_transcript()


def test_sign_in_asks_before_it_drops_rules(shell):
    shell.script = {"GET /cluster/sign-in": {"settings": SETTINGS}, "POST /cluster/sign-in": SETTINGS}
    shell.run("cluster sign-in --also-allow read=group:all")
    shell.run("cluster sign-in --allow none")
    shell.run("cluster sign-in --allow user=group:ml", stdin="Y\n", terminal=True)
    shell.run("cluster sign-in --allow user=group:ml", stdin="\n", terminal=True)
    shell.run("cluster sign-in --allow user=group:ml --also-allow admin=email:alice@example.org", terminal=True)
    shell.run("cluster sign-in --also-allow read=group:all", {"GET /cluster/sign-in": {"settings": None}}, "it was off")
    shell.assert_transcript()


def test_an_audit_fails_for_a_difference_or_an_unchecked_node(shell):
    def audit(differences, *errors):
        nodes = [{"node": name, "error": error} for name, error in zip(names(len(errors)), errors, strict=True)]
        return {"GET /audit": {"differences": differences, "nodes": nodes, "replicas_checked": 1, "processes_seen": 2}}

    stray = {"node": "gpu1", "kind": "stray", "text": "web.0 is not assigned", "pids": [41, 42], "hint": "end it"}
    missing = {"node": "gpu2", "kind": "missing", "text": "web.1 has no process", "pids": [], "hint": ""}
    shell.run_with_json("audit", audit([], None))
    shell.run_with_json("audit", audit([stray], None))
    shell.run("audit", audit([stray, missing], None, None))
    shell.run("audit", audit([], None, "it did not respond"))
    shell.assert_transcript()
