"""The OpenAPI document is the contract: it names every request, and what a daemon takes and says is as it says."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import jsonschema_rs
import pytest

from gpulayer.api.http.application import CLIENT_OPERATIONS as OPERATIONS
from gpulayer.api.http.application import openapi_document as document
from gpulayer.api.http.operations import operation as declare
from gpulayer.wire.api.job_spec import SPEC_KEYS
from tests.api.http.bad_keys import WRONG_KEYS
from tests.fakes.hub import FakeHub
from tests.suite import seed_from

if TYPE_CHECKING:
    from tests.api.conftest import Answer, Daemon

Json = dict[str, Any]
# `GPULAYER_TEST_SCHEMATHESIS_EXAMPLES=400` looks for some minutes beyond the bounds of what the document allows.
EXAMPLES = int(os.environ.get("GPULAYER_TEST_SCHEMATHESIS_EXAMPLES", "0"))
SEED = str(seed_from("GPULAYER_TEST_SCHEMATHESIS_SEED"))


# --- the document itself ----------------------------------------------------------------------------------------------


def test_an_operation_cannot_be_declared_without_a_role() -> None:
    with pytest.raises(TypeError, match="role"):
        declare("GET", "/v1/jobs/{job}/exec")


def test_every_operation_has_a_one_line_summary() -> None:
    for operations in document()["paths"].values():
        for described in operations.values():
            assert re.fullmatch(r"[A-Z].+\.", described["summary"]), described["operationId"]


def test_every_operation_has_a_name_of_its_own() -> None:
    names = [operation.id for operation in OPERATIONS]
    assert len(set(names)) == len(names)


def references(node: object) -> Iterator[str]:
    if isinstance(node, dict):
        if isinstance(node.get("$ref"), str):
            yield node["$ref"]
        for value in node.values():
            yield from references(value)
    elif isinstance(node, list):
        for value in node:
            yield from references(value)


def test_every_shape_that_is_named_is_there_and_every_one_that_is_there_is_named() -> None:
    components = document()["components"]
    there = {f"#/components/{kind}/{name}" for kind in ("schemas", "responses") for name in components[kind]}
    assert set(references(document())) == there


def test_every_schema_is_one() -> None:
    for name, schema in document()["components"]["schemas"].items():
        jsonschema_rs.Draft202012Validator(schema | {"components": document()["components"]})
        assert schema, name


def test_a_specification_has_every_key_that_is_taken() -> None:
    schemas = document()["components"]["schemas"]
    for name in ("Service", "Batch"):
        assert set(schemas[name]["properties"]) == set(SPEC_KEYS), name
        assert schemas[name]["additionalProperties"] is False
    assert set(schemas["SpecificationInForce"]["properties"]) == {*SPEC_KEYS, "revision"}


# --- against a daemon -------------------------------------------------------------------------------------------------


def validator(schema: Json) -> jsonschema_rs.Draft202012Validator:
    """Of a schema of the document, with all objects closed: a key that is not documented is a mistake here."""
    components = closed({"components": document()["components"]})
    return jsonschema_rs.Draft202012Validator(closed(schema) | components)


def closed(node: Any) -> Any:
    if isinstance(node, list):
        return [closed(each) for each in node]
    if not isinstance(node, dict):
        return node
    made = {key: closed(value) for key, value in node.items()}
    if made.get("type") == "object" and "properties" in made:
        made.setdefault("additionalProperties", False)
    return made


def response_of(method: str, path: str, status: int) -> Json:
    """What the document says of that answer."""
    for template, operations in document()["paths"].items():
        if re.fullmatch(re.sub(r"\{[a-z_]+\}", "[^/]+", template), path):
            found = operations[method.lower()]["responses"].get(str(status))
            assert found is not None, f"{method} {template}: {status} is not documented"
            name = found.get("$ref", "").rpartition("/")[2]
            return cast(Json, document()["components"]["responses"][name] if name else found)
    raise AssertionError(f"{path} is not documented")


def check(answer: Answer, method: str, target: str) -> None:
    """The answer is as the document says: its status, its media type, its shape, its headers."""
    path = target.partition("?")[0]
    said = response_of(method, path, answer.status)
    for header, described in said.get("headers", {}).items():
        assert not described.get("required") or header.lower() in answer.headers, (target, header)
    if "content" not in said:
        assert answer.body == b"", target
        return
    media_type = answer.headers["content-type"].partition(";")[0]
    assert media_type in said["content"], (target, media_type)
    if media_type in ("text/plain", "text/event-stream"):
        return
    lines = [json.loads(line) for line in answer.body.splitlines() if line.strip()]
    instance = lines if media_type == "application/x-ndjson" else lines[0]
    errors = list(validator(said["content"][media_type]["schema"]).iter_errors(instance))
    assert not errors, (target, [str(error) for error in errors[:3]], instance)


def test_the_document_is_what_the_daemon_gives_to_whoever_has_a_token(daemon: Daemon) -> None:
    answer = daemon.ask("GET", "/v1/openapi.json", role="read")
    assert answer.json == json.loads(json.dumps(document()))
    assert answer.json["info"]["version"] == daemon.ask("GET", "/v1/status").json["version"]
    check(answer, "GET", "/v1/openapi.json")
    assert daemon.ask("GET", "/v1/openapi.json", role="").status == 401


def test_every_answer_is_as_the_document_says(daemon: Daemon) -> None:
    def ask(method: str, path: str, status: int, body: object = None, **headers: str) -> Answer:
        answer = daemon.ask(
            method, path, body, headers={key.replace("_", "-"): value for key, value in headers.items()}
        )
        assert answer.status == status, answer
        check(answer, method, path)
        return answer

    fails = daemon.submit("sh", "-c", "echo out; echo err >&2; exit 3")
    daemon.wait_for_end(fails)
    serve = ["sh", "-c", "exec python3 -m http.server $PORT --bind $HOST"]
    service = {"kind": "service", "name": "serves", "command": serve, "gpus": 0.5, "env": {"A": "1"}}
    ask("POST", "/v1/jobs", 201, service, Idempotency_Key="serves-1")
    ask("POST", "/v1/jobs", 200, service, Idempotency_Key="serves-1")
    ask("POST", "/v1/jobs", 409, service | {"priority": 1}, Idempotency_Key="serves-1")
    ask("POST", "/v1/jobs?dry_run=1", 200, service | {"name": "another"})
    ask("POST", "/v1/jobs?dry_run=1", 200, {"command": ["true"], "gpus": 64})
    ask("POST", "/v1/resources/fits", 200, {"command": ["true"]})
    ask("POST", "/v1/resources/fits", 200, {"command": ["true"], "gpus": 64})
    ask("POST", "/v1/resources/fits", 404, {"command": ["true"], "node": "no-such-node"})
    ask("POST", "/v1/jobs", 201, {"command": ["true"], "name": "greedy", "gpus": 64})
    ask("POST", "/v1/jobs", 400, {"command": []})
    daemon.wait_for("serves", lambda status: status["ready"] == 1)
    for state in ("live", "ended", "all"):
        ask("GET", f"/v1/jobs?state={state}&limit=1", 200)
    for job in (fails, "serves", "greedy"):
        for part in (
            "",
            "/spec",
            "/explain",
            "/endpoints",
            "/logs",
            "/logs?previous=1&tail=5",
            "/events",
            "/events?limit=1",
        ):
            is_none = "previous" in part and job != fails
            ask("GET", f"/v1/jobs/{job}{part}", 404 if is_none else 200)
    ask("GET", f"/v1/jobs/{fails}/logs", 200, Accept="text/event-stream")
    ask("GET", f"/v1/jobs/{fails}/watch", 200)
    ask("GET", f"/v1/jobs/{fails}/endpoints?watch=1", 200)
    ask("GET", "/v1/jobs/nobody", 404)
    for path in ("events", "status", "nodes", "resources", "audit", "tokens"):
        ask("GET", f"/v1/{path}", 200)
    ask("POST", "/v1/jobs/serves/restart", 202, {"replicas": [0]})
    ask("POST", "/v1/jobs/greedy/restart", 409)
    ask("POST", "/v1/jobs/serves/hold", 202, {"replica": 0})
    ask("POST", "/v1/jobs/serves/release", 202)
    ask("POST", "/v1/jobs/serves/release", 409)
    ask("POST", "/v1/leave", 409, {})
    ask("POST", "/v1/jobs/serves/cancel", 202)
    daemon.wait_for_end("serves")
    ask("POST", "/v1/jobs/greedy/cancel", 202, {})
    ask("POST", "/v1/jobs/greedy/cancel", 409)
    for job in (fails, "serves", "greedy"):
        ask("GET", f"/v1/jobs/{job}", 200)
    token = ask("POST", "/v1/tokens", 201, {"role": "read", "label": "tour"}).json
    ask("GET", "/v1/tokens", 200)
    joins = ask("POST", "/v1/join-tokens", 201, {"advertise": "127.0.0.1"}).json
    ask("POST", "/v1/join-tokens", 404, {"advertise": "127.0.0.1", "node": "nobody"})
    ask("GET", "/v1/tokens", 200)
    ask("DELETE", f"/v1/tokens/{joins['id']}", 204)
    ask("DELETE", f"/v1/tokens/{token['id']}", 204)
    ask("DELETE", f"/v1/tokens/{token['id']}", 404)
    for path in ("/healthz", "/readyz", "/metrics"):
        ask("GET", path, 200)
    ask("POST", "/v1/jobs", 415, b"command=true", Content_Type="application/x-www-form-urlencoded")
    ask("POST", "/v1/jobs", 413, b" " * (2 * 2**20))
    unknown = daemon.ask("GET", "/v1/status", role="", headers={"Authorization": "Bearer gpl_unknown"})
    assert unknown.status == 401
    check(unknown, "GET", "/v1/status")


def test_leaving_is_as_the_document_says(own_daemon: Daemon) -> None:
    own_daemon.submit("sleep", "60")
    answer = own_daemon.ask("POST", "/v1/leave", {"stop_all": True})
    assert answer.status == 200
    check(answer, "POST", "/v1/leave")
    assert own_daemon.process.wait(60) == 0


def with_values(path: str) -> str:
    return re.sub(r"\{[a-z_]+\}", "none-such", path)


def test_the_parameters_of_each_operation_are_those_that_it_takes(daemon: Daemon) -> None:
    """A parameter that is unknown is refused, with those that are known."""
    job = daemon.submit("true")
    daemon.wait_for_end(job)
    for operation in OPERATIONS:
        if not operation.path.startswith("/v1/") or operation.role == "job":  # only a job's socket gets that far
            continue
        path = operation.path.replace("{job}", job).replace("{token_id}", "t-none")
        body = {"command": ["true"]} if operation.id == "submit" else None
        answer = daemon.ask(operation.method, f"{path}?qqqqqqqq=1", body)
        assert answer.status == 400, (operation.id, answer)
        assert answer.json["field"] == "qqqqqqqq"
        for parameter in document()["paths"][operation.path][operation.method.lower()].get("parameters", ()):
            if parameter["in"] == "query":
                answer = daemon.ask(operation.method, f"{path}?{parameter['name']}=%3F&qqqqqqqq=1", body)
                assert answer.json["field"] in ("qqqqqqqq", "stale"), (operation.id, parameter["name"])


GOOD_BODIES: list[Json] = [
    {"command": ["true"]},
    {"command": ["true", ""], "kind": "batch", "port": False, "restart": "never", "name": None},
    {"command": ["true"], "replicas": 2.0, "priority": 0, "spread": "any", "on_replica_end": "keep"},
    {"command": ["true"], "gpus": 0.125, "gpu_model": "*A100*", "gpu_memory_mib": 100, "vendor": "nvidia"},
    {"command": ["true"], "gpus": 2, "gpu_model": ["*A100*", "*"], "accelerator": "cuda"},
    {"command": ["true"], "gpus": 1, "cuda": ">=12.4, <13", "driver": "550", "compute_capability": "8.9", "rocm": None},
    {"command": ["true"], "disk_mib": 1024, "volumes": ["models"]},
    {"command": ["true"], "gpus": 0, "gpu_model": [], "gpu_memory_mib": 0, "accelerator": "cpu", "vendor": None},
    {"command": ["true"], "cpus": 0.25, "memory_mib": 16, "labels": {"zone": "a"}, "env": {"A.B": "ä"}},
    {"command": ["true"], "workdir": "/tmp", "timeout_seconds": 0.5, "stop_signal": "INT", "stop_grace_seconds": 0},
    {"command": ["true"], "kind": "service", "restart": "on_failure", "max_restarts": 3, "start_timeout_seconds": 1},
    {"command": ["true"], "kind": "service", "port": None, "restart": None, "retry_max_attempts": None},
    {"command": ["true"], "kind": "service", "model": "Qwen/Qwen3", "public": True, "max_replicas": 2},
    {"command": ["true"], "kind": "service", "expose_port": 9000, "hold_timeout_seconds": 1, "balance": "session"},
]  # fmt: skip


@pytest.mark.parametrize("body", GOOD_BODIES)
def test_what_the_daemon_takes_is_valid(daemon: Daemon, body: Json) -> None:
    assert daemon.ask("POST", "/v1/jobs?dry_run=1", body).status == 200
    specification = validator(document()["components"]["schemas"]["Specification"])
    assert [str(error) for error in specification.iter_errors(body)] == []


@pytest.mark.full
@pytest.mark.parametrize("keys", WRONG_KEYS)
def test_what_the_daemon_refuses_is_not_valid(keys: Json) -> None:
    """tests/api/http/test_bad_requests.py has the daemon refuse each of these."""
    specification = validator(document()["components"]["schemas"]["Specification"])
    assert not specification.is_valid({"command": ["true"]} | keys)


# --- schemathesis -----------------------------------------------------------------------------------------------------


@pytest.fixture
def empty_hub(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """Generated requests name models and packages, which the daemon must not look up outside this host."""
    with closing(FakeHub()) as hub:
        for name, value in (hub.env(tmp_path / "hf") | {"UV_OFFLINE": "1", "PIP_NO_INDEX": "1"}).items():
            monkeypatch.setenv(name, value)
        yield


@pytest.mark.randomized
@pytest.mark.full
@pytest.mark.usefixtures("empty_hub")
def test_schemathesis_finds_nothing_against_it(own_daemon: Daemon, tmp_path: Path) -> None:
    """All of its checks, over TCP with an admin's token. What it must not do, and why, is in schemathesis_hooks.py."""
    daemon = own_daemon
    ended = daemon.submit("sh", "-c", "echo out; echo err >&2")
    daemon.wait_for_end(ended)
    goes_on = {"kind": "service", "name": "goes-on", "command": ["sleep", "1000"], "port": False}
    live = daemon.ask("POST", "/v1/jobs", goes_on).json
    token = daemon.ask("POST", "/v1/tokens", {"role": "admin", "label": "schemathesis"}).json
    environment = {
        "GPULAYER_TEST_ENDED_JOB": ended,
        "GPULAYER_TEST_LIVE_JOB": f"{live['id']} {live['name']}",
        "GPULAYER_TEST_OWN_TOKEN": token["id"],
        "PYTHONPATH": str(Path(__file__).parents[3]),
        "NO_COLOR": "1",
    }
    words = [
        *(
            Path(sys.executable).parent / "schemathesis",
            "--config-file",
            Path(__file__).parents[1] / "schemathesis.toml",
        ),
        *("run", f"http://127.0.0.1:{daemon.port}/v1/openapi.json"),
        *("--header", f"Authorization: Bearer {token['token']}"),
        *("--phases", "coverage,fuzzing,stateful" if EXAMPLES else "coverage,stateful"),
        *("--checks", "all", "--seed", SEED, "--max-examples", str(EXAMPLES or 2)),
        # How fast it makes them up says something of this machine, and nothing of the API.
        *("--suppress-health-check", "too_slow"),
    ]
    done = subprocess.run(
        words, cwd=tmp_path, env=os.environ | environment, capture_output=True, text=True, timeout=1200 + 2 * EXAMPLES
    )
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]
    # It leaves out the one by which it got the document.
    assert f"{len(OPERATIONS) - 1} selected / {len(OPERATIONS) - 1} total" in done.stdout
    daemon.wait_for("goes-on", lambda status: status["state"] == "running")  # its replica may have just been replaced
