"""Test that Python, job files, JSON and the OpenAPI schema agree on the options of a container."""

import jsonschema_rs
import pytest

import gpulayer as gl
from gpulayer.api.http.application import openapi_document
from gpulayer.cli.jobs.job_file import with_file
from gpulayer.cli.jobs.job_options import request_from_keys
from gpulayer.client.requests import changes_of
from gpulayer.core.replica import command_lint
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.image import image_key, is_reference
from gpulayer.wire.api.fields import merged
from gpulayer.wire.api.job_spec import spec_from_json, spec_to_json

DIGEST = "sha256:" + "a" * 64
VALID = [
    *("ubuntu", "python:3.13-slim", "localhost/a_b__c", "Example.ORG:5000/team/app:V1", "[::1]:5000/app"),
    *(f"app@{DIGEST}", f"ghcr.io/a/b/c:1@{DIGEST}", "a" * 512),
]
INVALID = [
    *("", "-v", "--privileged", "app\n", "app\n--rm", "app\0", " app", "App", "app:", "app:-1", "app@sha256:abc"),
    *("/app", "a//b", "./app", "docker://app", "oci-archive:/tmp/x", "äpp", "a" * 513, "a/" * 255 + "!", "a" * 10**6),
]


@pytest.fixture(scope="module")
def schema():
    components = openapi_document()["components"]
    return jsonschema_rs.Draft202012Validator({"$ref": "#/components/schemas/Specification", "components": components})


def is_parsed(document):
    try:
        spec_from_json(document)
    except InvalidRequest:
        return False
    return True


def test_every_surface_accepts_the_same_references(schema):
    for reference in VALID:
        assert spec_from_json({"image": reference}) == gl.batch(image=reference).spec
        assert schema.is_valid({"image": reference}), reference
    for reference in INVALID:
        assert not any(
            (is_reference(reference), is_parsed({"image": reference}), schema.is_valid({"image": reference}))
        )
        with pytest.raises(InvalidRequest) as raised:
            gl.service(image=reference)
        assert (raised.value.field, len(raised.value.message) < 200) == ("image", True), reference[:20]


@pytest.mark.parametrize(
    ("document", "is_valid"),
    [
        ({}, False),
        ({"command": []}, False),
        ({"image": None}, False),
        ({"image": None, "command": ["x"]}, True),
        ({"image": 1}, False),
        ({"image": "a", "command": []}, True),
        ({"image": "a", "command": [""]}, False),
        ({"image": "a", "command": ["--model", ""]}, True),
        ({"image": "a", "volumes": ["m:ro", "n:rw", "o"], "shm_size_mib": 64, "pull": "always"}, True),
        ({"image": "a", "volumes": ["m:ro:rw"]}, False),
        ({"image": "a", "volumes": ["m:rw:ro"]}, False),
        ({"image": "a", "volumes": [":ro"]}, False),
        ({"image": "a", "volumes": ["/srv:/srv"]}, False),
        ({"image": "a", "shm_size_mib": 0}, False),
        ({"image": "a", "pull": "never"}, False),
        ({"image": "a", "env": {"#A": "1"}}, False),
        ({"image": "a", "image_pin": {"id": DIGEST}}, False),
        ({"command": ["x"], "volumes": ["m:rw"], "pull": "missing", "shm_size_mib": None}, True),
        ({"command": ["x"], "volumes": ["m:ro"]}, False),
        ({"command": ["x"], "shm_size_mib": 64}, False),
        ({"command": ["x"], "pull": "always"}, False),
    ],
    ids=str,
)
def test_the_schema_and_the_parser_agree(schema, document, is_valid):
    for each in (document, document | {"kind": "service"}):
        assert (is_parsed(each), schema.is_valid(each)) == (is_valid, is_valid)


@pytest.mark.parametrize("key", ["volume", "volumes"])
def test_a_job_file_and_python_describe_the_same_container(tmp_path, key):
    file = tmp_path / "job.toml"
    file.write_text(
        f'service = true\nimage = "a/app:1"\n{key} = ["m:ro", "n:rw"]\nshm-size = "2GiB"\npull = "always"\n'
    )
    request = gl.service(image="a/app:1", volumes=["n", "m:ro"], shm_size="2GiB", pull="always")
    assert request_from_keys(with_file(str(file), {})).spec == request.spec
    assert spec_from_json(spec_to_json(request.spec)) == request.spec
    assert (request.spec.argv, request.spec.requirements.volume_names) == ((), ["m", "n"])
    assert not list(command_lint.at_submit(request.spec))


def test_a_volume_cannot_be_both_read_only_and_writable():
    with pytest.raises(InvalidRequest, match="both"):
        gl.service(image="a", volumes=["m:ro", "m:rw"])


@pytest.mark.parametrize(
    ("command", "image", "name"),
    [
        ([], "ghcr.io:443/vllm/vllm-openai:v0.11", "vllm-openai"),
        (["--model", "x"], f"my_app@{DIGEST}", "my-app"),
        ([], "python:3.13", "python"),
        (["python", "serve.py"], "pytorch", "serve"),
    ],
)
def test_a_job_is_named_after_its_program_or_else_its_image(command, image, name):
    assert gl.batch(command, image=image).spec.name == spec_from_json({"command": command, "image": image}).name == name


def updated(request, **changes):
    return spec_from_json(merged(spec_to_json(request.spec), changes_of(changes)))


@pytest.mark.parametrize(
    "changes", [{"image": "b"}, {"volumes": "m:ro"}, {"shm_size": "1GiB"}, {"pull": "always"}, {"command": []}], ids=str
)
def test_an_update_changes_one_option_of_a_container(changes):
    before = {"command": ["x"], "image": "a", "name": "web"}
    assert updated(gl.service(**before), **changes) == gl.service(**before | changes).spec


def test_an_update_cannot_remove_both_the_image_and_the_command():
    assert updated(gl.service(["x"], image="a"), image=None) == gl.service(["x"]).spec
    for request, changes in ((gl.service(image="a"), {"image": None}), (gl.service(["x"]), {"command": []})):
        with pytest.raises(InvalidRequest) as raised:
            updated(request, **changes)
        assert raised.value.field == "command"


def test_a_key_ignores_how_an_engine_completes_a_name():
    assert image_key("app") == image_key("docker.io/library/app:latest") == image_key("localhost:5000/app")
    assert image_key(f"app:1@{DIGEST}") == image_key(DIGEST) != image_key("app:1") != image_key("app")
