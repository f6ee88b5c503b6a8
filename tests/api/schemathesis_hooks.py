"""What schemathesis has to know of this API that no document says: which requests would hang, hurt, or find nothing.

Loaded by the schemathesis command, not by pytest; tests/api/http/test_openapi.py starts it, and says in the environment
which jobs and tokens are there.
"""

import json
import os
import re
from typing import Any

import schemathesis
from schemathesis.core.failures import Failure
from schemathesis.openapi.checks import RejectedPositiveData

from tests.own_ports import free_port

ENDED_JOB = os.environ["GPULAYER_TEST_ENDED_JOB"]
"""Id of one that has ended: the one whose streams end, too."""
LIVE_JOB = os.environ["GPULAYER_TEST_LIVE_JOB"].split()
"""Id and name of one that goes on, and has to: while it does, no daemon leaves."""
OWN_TOKEN = os.environ["GPULAYER_TEST_OWN_TOKEN"]
"""Id of the token that all of this is asked with."""
REPLICAS_MAX = 3
RELAYED_PORT = free_port()
# Their bodies have file trees, engine declarations and partial specifications, whose rules no schema states.
_READ_AS_A_WHOLE = (
    "/v1/runs",
    "/v1/notebook",
    "/v1/model-plans",
    "/v1/weight-uploads",
    "/v1/apply",
    "/v1/apply/plans",
    "/v1/schedules",
    "/v1/policy",
    "/v1/cluster/sign-in",
    "/v1/notifications/{destination}",
)


@schemathesis.deserializer("application/x-ndjson")
def read_lines(context: schemathesis.DeserializationContext, response: schemathesis.Response) -> Any:
    return [json.loads(line) for line in response.content.splitlines() if line.strip()]


@schemathesis.hook
def before_call(context: schemathesis.HookContext, case: schemathesis.Case, kwargs: dict[str, Any]) -> None:
    _end_streams(case)
    _leave_out_what_no_schema_can_say(case)
    _spare_what_is_needed(case)
    _name_replicas_that_are_there(case)
    if case.operation.label == "POST /v1/jobs" and isinstance(case.body, dict):
        _make_harmless(case.body)
    if case.path.endswith(("/exec", "/forward", "/download", "/files", "/upload", "/collect")) and isinstance(
        case.body, dict
    ):
        _make_session_harmless(case.body)
    if (
        case.path.startswith("/v1/notifications/")
        and isinstance(case.body, dict)
        and "://" in str(case.body.get("webhook"))
    ):
        case.body["webhook"] = f"http://127.0.0.1:{RELAYED_PORT}/"  # the daemon would post to it
    if case.path == "/v1/cluster/sign-in" and isinstance(case.body, dict) and "://" in str(case.body.get("issuer")):
        case.body["issuer"] = f"http://127.0.0.1:{RELAYED_PORT}"  # the daemon would fetch from it
    if case.path == "/v1/policy" and isinstance(case.body, dict) and case.body.get("create_accounts") is True:
        case.body["create_accounts"] = False  # the daemon would change this host's user database
    if case.path.endswith("/update") and isinstance(case.body, dict):
        _name_what_goes_with_the_job(case.body)
    if case.path.endswith("/save") and isinstance(case.body, dict) and case.body.get("is_held") is True:
        case.body["is_held"] = False  # nobody has held the replica, so the daemon would wait ten minutes for its stop
    if case.operation.label == "POST /v1/leave" and isinstance(case.body, dict) and case.body.get("stop_all") is True:
        case.body["stop_all"] = False


@schemathesis.hook
def filter_failure(
    context: schemathesis.HookContext, failure: Failure, case: schemathesis.Case, response: schemathesis.Response
) -> bool:
    """A word that is right in itself may be the beginning of several jobs' names by now, and is refused then."""
    if case.path == "/v1/weight-uploads" and response.status_code == 507 and b'"disk_full"' in response.content:
        return False  # the request announces more than any disk holds
    if case.path == "/v1/weight-uploads/{key}/{digest}" and response.content.strip() == b'{"bytes":0}':
        return False  # HTTP cannot tell a missing body from an empty piece of a file, which is valid
    if isinstance(failure, RejectedPositiveData) and case.operation.label == "POST /v1/chunks/{digest}":
        return False  # no schema can require that the body has the digest in the path
    if isinstance(failure, RejectedPositiveData) and case.path in _READ_AS_A_WHOLE:
        return False
    if isinstance(failure, RejectedPositiveData) and b"larger than it was announced" in response.content:
        return False  # an earlier request set the size
    if isinstance(failure, RejectedPositiveData) and b"weight is above 0" in response.content:
        return False  # the weights are compared with one another
    if isinstance(failure, RejectedPositiveData) and b"one that is no target" in response.content:
        return False  # no schema can require that a route's URL is one of its targets
    if isinstance(failure, RejectedPositiveData) and b"but the route has none" in response.content:
        return False  # an update is judged together with the stored route
    if isinstance(failure, RejectedPositiveData) and b"is after until_utc" in response.content:
        return False  # no schema can compare two parameters
    if isinstance(failure, RejectedPositiveData) and b"the move names no node" in response.content:
        return False  # only the description says that `node` is required without `empty`
    if isinstance(failure, RejectedPositiveData) and b"together with command and origin" in response.content:
        return False  # only the description says that `workdir` needs those two
    if isinstance(failure, RejectedPositiveData) and b"it names no program" in response.content:
        return False  # only a command's first word must not be empty
    if isinstance(failure, RejectedPositiveData) and b"no node specified" in response.content:
        return False  # an empty name is refused as a missing one
    if isinstance(failure, RejectedPositiveData) and b"has several replicas" in response.content:
        return False  # whether `replica` may be omitted depends on the job
    if isinstance(failure, RejectedPositiveData) and b"is not an array" in response.content:
        return False  # whether `task` may be given depends on the job
    if isinstance(failure, RejectedPositiveData) and b"takes neither a task nor a command" in response.content:
        return False  # whether `resume` takes a command depends on the job
    if isinstance(failure, RejectedPositiveData) and b"removes no job from the list" in response.content:
        return False  # only the description says that `node` needs `free` or `dry_run`
    is_submit = case.operation.label == "POST /v1/jobs"
    if isinstance(failure, RejectedPositiveData) and is_submit and not isinstance(case.body, dict):
        return False  # the schema requires an object, but the generator labels a scalar as valid
    return not (isinstance(failure, RejectedPositiveData) and b"is the beginning of" in response.content)


def _leave_out_what_no_schema_can_say(case: schemathesis.Case) -> None:
    """`previous` and `run` exclude one another; an offset has one place for each replica or source."""
    if case.path.endswith("/logs") and "previous" in (case.query or {}):
        case.query.pop("run", None)
    for values, key in ((case.query, "after"), (case.headers, "Last-Event-ID")):
        if isinstance(offset := (values or {}).get(key), str):
            places = {place.partition(".")[0].lstrip("0"): place for place in offset.split("_")}
            values[key] = "_".join(places.values())


def _end_streams(case: schemathesis.Case) -> None:
    """What is followed to the end of a job, or for ever, is followed to the end of one that has ended."""
    query = case.query or {}
    for key in ("follow", "watch"):
        if query.get(key) in (True, "true", 1, "1", "yes"):
            query[key] = False
    if case.path.endswith("/watch") and re.match(r"[a-z0-9-]+$", str(case.path_parameters["job"])):
        case.path_parameters["job"] = ENDED_JOB  # a word may be the beginning of a live one's name


def _spare_what_is_needed(case: schemathesis.Case) -> None:
    if "{job}" in case.path and case.path.endswith(("/cancel", "/restart", "/update", "/rollback", "/hold")):
        given = str(case.path_parameters["job"]).partition(".")[0]
        if any(word.startswith(given) for word in LIVE_JOB):
            case.path_parameters["job"] = ENDED_JOB
    if (case.path_parameters or {}).get("token_id") == OWN_TOKEN:
        case.path_parameters["token_id"] = "t-another"


def _name_replicas_that_are_there(case: schemathesis.Case) -> None:
    """Else 404 is about a replica, and is taken for a job that was just made and is not found."""
    body = case.body
    if case.path.endswith("/url") and case.query and case.query.get("replica") in range(10_001):
        case.query["replica"] = 0
    if case.path.endswith("/restart") and isinstance(body, dict) and isinstance(body.get("replicas"), list):
        body["replicas"] = [0 if index in range(10_000) else index for index in body["replicas"]]
    if case.path.endswith("/stop") and isinstance(body, dict) and type(body.get("replica")) in (int, float):
        body["replica"] = 0 if body["replica"] in range(10_000) else body["replica"]


def _name_what_goes_with_the_job(body: dict[str, Any]) -> None:
    """What may be changed is a specification's to say; an object of anything is none."""
    if isinstance(body.get("changes"), dict):
        body["changes"] = {"priority": 7}
    if isinstance(body.get("spec"), dict):
        body["spec"] = {"kind": "service", "command": ["/nonexistent/program"]}


def _make_session_harmless(body: dict[str, Any]) -> None:
    """Run no generated program, and connect to no generated port."""
    command = body.get("command")
    if isinstance(command, list) and command and isinstance(command[0], str):
        command[0] = "/nonexistent/" + command[0][len("/nonexistent/") :]  # keeps a length near the limit
    if type(port := body.get("port")) in (int, float) and port in range(1, 65536):
        body["port"] = RELAYED_PORT
    if type(replica := body.get("replica")) in (int, float) and replica in range(10_001):
        body["replica"] = 0


def _make_harmless(body: dict[str, Any]) -> None:
    """A specification that is accepted is run: as a program that does not exist, a few times."""
    command = body.get("command")
    is_program = isinstance(command, list) and command and isinstance(command[0], str) and command[0]
    if is_program and not command[0].startswith("/nonexistent/"):  # a case may be sent more than once
        command[0] = f"/nonexistent/{command[0]}"
    for key in ("replicas", "min_replicas", "max_replicas"):
        if isinstance(count := body.get(key), int | float) and REPLICAS_MAX < count <= 10_000:
            body[key] = REPLICAS_MAX
    # The gateway would bind the port, and some ranges are reserved.
    if type(port := body.get("expose_port")) in (int, float) and port in range(1, 65536):
        body["expose_port"] = RELAYED_PORT
    # The schema does not compare the two limits.
    if body.get("min_replicas") in range(REPLICAS_MAX + 1) and body.get("max_replicas") in range(1, REPLICAS_MAX):
        body["max_replicas"] = REPLICAS_MAX
