"""Build the OpenAPI 3.1 document from the declared operations."""

import re
from collections.abc import Iterable
from http import HTTPStatus
from inspect import cleandoc
from typing import Annotated, NotRequired, TypedDict

from msgspec import inspect

from gpulayer import __version__
from gpulayer.api.http.job_schemas import JOB_SCHEMAS
from gpulayer.api.http.ndjson import NDJSON, SSE
from gpulayer.api.http.operations import Content, Operation
from gpulayer.api.http.problems import BINARY, JSON
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.jobs.secret import SECRET_NAME_PATTERN
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.schema import Schemas, doc
from gpulayer.wire.api.schema_parts import ref, without_none

_TEXT = {"type": "string"}
_PREFIX = "A name, an id, or an unambiguous prefix of either"
_PATH_PARAMETERS: dict[str, Json] = {
    "job": {"description": f"{_PREFIX}. JOB.2 selects a replica.", "pattern": r"^[a-z0-9-]+(?:\.[0-9]{1,6})?$"},
    "digest": {"description": "A SHA-256 digest.", "pattern": "^[0-9a-f]{64}$", "minLength": 64, "maxLength": 64},
    "secret": {"description": "The name of a secret.", "pattern": f"^{SECRET_NAME_PATTERN}$"},
    "schedule": {"description": "The name of a schedule.", "pattern": r"^[a-z0-9-]+$"},
    "destination": {"description": "The name of a destination.", "pattern": r"^[a-z0-9-]{1,63}$"},
    "person": {"description": "The name of a person.", "pattern": f"^{USER_PATTERN.pattern}$"},
    "node": {"description": f"{_PREFIX}.", "pattern": r"^[a-z0-9-]+$"},
}
_STALE = {
    "type": "string",
    "enum": ["ok"],
    "description": "Read this node's log replica, even without a leader. The Age header bounds its age in seconds.",
}
_ERRORS = {
    400: ("InvalidRequest", "The request is invalid. Nothing was changed."),
    401: ("NotAuthenticated", "The token is missing or unknown."),
    403: ("PermissionDenied", "The token's role does not allow this operation."),
    404: ("NotFound", "The job, node or token does not exist."),
    408: ("RequestTimeout", "The body did not arrive in time."),
    409: ("Refused", "The request conflicts with the current state. Nothing was changed."),
    413: ("TooLarge", "The body is too large."),
    415: ("UnsupportedMediaType", "The body is not application/json."),
    431: ("HeaderTooLarge", "The header is too large."),
    500: ("Internal", "A bug in gpulayer. The daemon's log has the details."),
    503: ("Unreachable", "The node or the leader is unavailable."),
    507: ("StorageFailed", "The node cannot write to its disk. Nothing was changed."),
}
_ERRORS_OF_ANY_REQUEST = (400, 401, 403, 408, 413, 415, 431, 500, 503)
_SECONDS = {"type": "integer", "minimum": 0, "description": "Seconds."}
_ERROR_HEADERS: dict[int, Json] = {
    401: {"WWW-Authenticate": {"required": True, "schema": _TEXT}},
    503: {"Retry-After": {"schema": _SECONDS}},
    507: {"Retry-After": {"required": True, "schema": _SECONDS}},
}


class ErrorJson(TypedDict):
    code: Annotated[str, doc("Stable, for programs.")]
    message: Annotated[str, doc("What happened.")]
    hint: Annotated[str, doc("What to do next.")]
    field: NotRequired[Annotated[str, doc("The invalid key, parameter or header, if there is one.")]]


_WITHOUT_ROLE = {"public": "Needs no token.", "job": "Only for a job itself, at $GPULAYER_JOB_SOCKET."}
_FOR_JOBS = {
    "none": "",
    "self": " A job may use it on itself.",
    "siblings": " A job may use it for its owner's batch jobs.",
}
_FOR_USERS = {"none": "", "own": " The role user may use it on its own jobs.", "all": " The role user may use it."}


def describe(operations: Iterable[Operation]) -> Json:
    schemas = Schemas()
    paths: dict[str, Json] = {}
    for operation in operations:
        paths.setdefault(operation.path, {})[operation.method.lower()] = _operation(operation, schemas)
    error = {JSON: {"schema": schemas.of(ErrorJson)}}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "gpulayer",
            "version": __version__,
            "description": "Services and batch jobs on GPU hosts. Every GET operation also accepts HEAD.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/", "description": "Any node. Its unix socket needs no token."}],
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": "An API token, gpl_…"}},
            "responses": {
                name: without_none(description=description, headers=_ERROR_HEADERS.get(status), content=error)
                for status, (name, description) in _ERRORS.items()
            },
            "schemas": dict(sorted((JOB_SCHEMAS | schemas.shared).items())),
        },
    }


def _operation(operation: Operation, schemas: Schemas) -> Json:
    summary, _, details = cleandoc(operation.handler.__doc__ or "").partition("\n\n")
    is_public = operation.role == "public"
    access = _WITHOUT_ROLE.get(operation.role, f"Needs the role {operation.role} or a higher one.")
    access += _FOR_JOBS[operation.jobs] if operation.role != "job" else ""
    access += _FOR_USERS[operation.users]
    statuses = {*_ERRORS_OF_ANY_REQUEST, *operation.errors} - ({401, 403} if is_public else set())
    responses = {status: {"$ref": f"#/components/responses/{_ERRORS[status][0]}"} for status in statuses}
    declared = operation.responses or {operation.status: Content(json=operation.types["return"])}
    responses |= {status: _response(status, content, schemas) for status, content in declared.items()}
    return without_none(
        operationId=operation.id,
        summary=summary,
        description=" ".join([*details.split(), access]),
        security=[] if is_public else None,
        parameters=_parameters(operation, schemas) or None,
        requestBody=_request_body(operation, schemas),
        responses={str(status): response for status, response in sorted(responses.items())},
    )


def _parameters(operation: Operation, schemas: Schemas) -> list[Json]:
    declared = inspect.type_info(operation.types["query"])
    assert isinstance(declared, inspect.StructType)
    query = schemas.properties(declared.fields) | ({"stale": _STALE} if operation.allows_stale else {})
    for schema in query.values():
        # A parameter can be omitted, but it cannot be null.
        if isinstance(schema["type"], list):
            schema["type"] = schema["type"][0]
    in_path = {name: _PATH_PARAMETERS.get(name, {}) for name in re.findall(r"{(\w+)}", operation.path)}
    return [
        *(
            {"name": name, "in": "path", "required": True, "schema": _TEXT | {"minLength": 1} | schema}
            for name, schema in in_path.items()
        ),
        *({"name": name, "in": "query", "schema": schema} for name, schema in query.items()),
        *({"name": name, "in": "header", "schema": schema} for name, schema in operation.headers.items()),
    ]


def _request_body(operation: Operation, schemas: Schemas) -> Json | None:
    if operation.raw_body == BINARY:
        return {"required": True, "content": {BINARY: {"schema": {"type": "string", "format": "binary"}}}}
    if operation.raw_body:
        return {"required": True, "content": {JSON: {"schema": ref(operation.raw_body)}}}
    if operation.types["body"] is None:
        return None
    schema = schemas.of(operation.types["body"])
    shared = schemas.shared[schema["$ref"].rpartition("/")[2]]
    return {"required": "required" in shared or "oneOf" in shared, "content": {JSON: {"schema": schema}}}


def _response(status: int, content: Content, schemas: Schemas) -> Json:
    description = content.description or f"{HTTPStatus(status).phrase}."
    forms: dict[str, Json] = {}
    if content.json is not None:
        forms[JSON] = schemas.of(content.json)
    if content.stream is not None:
        description += f" A stream has one document per line and empty lines as keepalives; Accept: {SSE} selects SSE."
        lines = "The lines of the stream. They are not sent as a JSON array."
        forms |= {NDJSON: {"type": "array", "items": schemas.of(content.stream), "description": lines}, SSE: _TEXT}
    if content.text:
        forms[content.text] = _TEXT
    return without_none(
        description=description,
        headers={name: {"required": True, "schema": _TEXT} for name in content.headers} or None,
        content={media_type: {"schema": schema} for media_type, schema in forms.items()} or None,
    )
