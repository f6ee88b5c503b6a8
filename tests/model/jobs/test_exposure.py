"""Test the validation of the gateway and autoscaling options, in Python, JSON and job files."""

from pathlib import Path
from typing import Any

import pytest

import gpulayer as gl
from gpulayer.cli.jobs.job_file import with_file
from gpulayer.cli.jobs.job_options import request_from_keys
from gpulayer.client.requests import changes_of
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.wire.api.job_spec import spec_from_json, spec_to_json
from tests.wording import pin

ALL = {
    **{"expose": True, "model": ["meta-llama/Llama-3.1-8B", "llama"], "public": True, "keep_prefix": True},
    **{"expose_port": 9000, "balance": "gpu", "hold_timeout_seconds": 0.0, "drain_timeout_seconds": 0.0},
    **{"min_replicas": 2, "max_replicas": 3, "target_concurrency": 8, "scale_down_after_seconds": 30.0},
    **{"max_wait_seconds": 20.0, "private": False, "shared": True, "keep_warm": True, "socket_idle_seconds": 60.0},
    "backlog": "api:/backlog",
}
INVALID: list[tuple[str, dict[str, Any]]] = [
    ("expose", {"expose": True, "port": False}),
    ("drain_timeout_seconds", {"drain_timeout_seconds": 5, "port": False}),
    *(
        ("model", {"model": names})
        for names in ([""], [" a"], ["a\n{b}"], ["a", "a"], ["é" * 65], list(map(str, range(513))))
    ),
    ("public", {"public": True, "expose_port": 9000}),
    ("private", {"private": True, "expose": True, "public": True}),
    ("private", {"private": True, "expose": True, "shared": True}),
    ("shared", {"shared": True}),
    ("keep_prefix", {"keep_prefix": True}),
    ("hold_timeout_seconds", {"hold_timeout_seconds": 5}),
    ("balance", {"balance": "gpu"}),
    *(("expose_port", {"expose_port": port}) for port in (7452, 7450)),
    ("max_replicas", {"max_replicas": 2}),
    ("min_replicas", {"expose": True, "min_replicas": 0}),
    ("min_replicas", {"expose": True, "min_replicas": 3, "max_replicas": 2}),
    ("target_concurrency", {"expose": True, "target_concurrency": 3}),
    ("scale_down_after_seconds", {"expose": True, "scale_down_after_seconds": 3}),
    ("max_replicas", {"expose": True, "max_replicas": 2, "on_worker_loss": "service"}),
    ("max_replicas", {"max_replicas": 2, "port": False}),
    ("backlog", {"backlog": "api:/n", "port": False}),
    *(
        ("backlog", {"backlog": text, "max_replicas": 2})
        for text in ("api", "api:n", "a:/b c", "a:/b\n", "a:/" + "b" * 200)
    ),
]


@pytest.mark.parametrize(("field", "options"), INVALID)
def test_an_invalid_option_is_named_in_python_and_json(field: str, options: dict[str, Any]) -> None:
    with pytest.raises(gl.InvalidRequest) as in_python:
        gl.service(["serve"], **options)
    with pytest.raises(gl.InvalidRequest) as in_json:
        spec_from_json({"kind": "service", "command": ["serve"], **options})
    assert in_python.value.field == in_json.value.field == field
    pin(f"{in_python.value.message}; {in_python.value.hint}")


def test_every_option_survives_json_and_can_be_changed_and_reset_by_itself() -> None:
    assert ALL.keys() == {each.json for each in OPTIONS.values() if each.group in ("gateway", "autoscaling")}
    spec = gl.service(["serve"], gpus=1, replicas=2, **ALL).spec
    assert spec_from_json(spec_to_json(spec)) == spec
    for key, value in ALL.items():
        assert changes_of({key: value}) == {key: value} == {key: spec_to_json(spec)[key]}
        assert changes_of({key: None}) == {key: None}
    assert changes_of({"expose": False, "model": []}) == {"expose": False, "model": []}


@pytest.mark.parametrize("key", ["expose", "model", "public", "max_replicas"])
def test_a_batch_cannot_be_exposed(key: str) -> None:
    with pytest.raises(gl.InvalidRequest) as raised:
        spec_from_json({"command": ["train"], key: ALL[key]})
    assert raised.value.field == key


@pytest.mark.parametrize(("written", "models"), [('"Qwen3"', ("Qwen3",)), ('["b", "A"]', ("b", "A"))])
def test_a_job_file_takes_one_model_or_several(tmp_path: Path, written: str, models: tuple[str, ...]) -> None:
    path = tmp_path / "job.toml"
    path.write_text(f'service = true\ncommand = ["serve"]\nmodel = {written}\npublic = true\ndrain-timeout = "1m"\n')
    spec = request_from_keys(with_file(str(path), {})).spec
    assert (spec.models, spec.public, spec.drain_seconds) == (models, True, 60.0)
