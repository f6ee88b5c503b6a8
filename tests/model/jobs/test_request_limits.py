"""A new specification is bounded, and keeps a command's arguments out of what every user sees."""

import pytest

from gpulayer.core.replica.engine_output import start_failure
from gpulayer.core.views.hints import TEXT_CHARS_MAX, with_hint
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import name_from_command
from gpulayer.model.jobs.job import JobSpec, Requirements
from gpulayer.model.reasons.reason import Reason
from gpulayer.wire import codec
from gpulayer.wire.api.job_spec import spec_from_json


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (["python train.py --token hf_abc123"], "python"),
        (["./train.py --from s3://bucket/hf_abc123"], "train-py"),
        (["sh", "-ec", "TOKEN=hf_abc123 train"], "sh"),
        (["python", "-u", "-c", "login('hf_abc123')"], "python"),
        (["node", "-e", "hf_abc123"], "node"),
        (["python", "-X", "hf_abc123", "train.py"], "python"),
        (["python", "train.py --token hf_abc123"], "python"),
        (["python3", "-u", "src/train.py", "hf_abc123"], "train"),
        (["python", "-u", "-m", "http.server"], "http-server"),
        (["bash", "-eu", "run.sh"], "run"),
    ],
)
def test_a_derived_name_has_only_the_program_or_its_script(command, name):
    assert name_from_command(tuple(command)) == name


def test_a_command_that_starts_with_a_variable_is_refused_without_its_value():
    with pytest.raises(InvalidRequest, match="HF_TOKEN") as refused:
        spec_from_json({"command": ["HF_TOKEN=hf_abc123", "python", "train.py"]})
    assert '"env"' in refused.value.hint
    assert "hf_abc123" not in refused.value.message + refused.value.hint


def test_an_engine_does_not_quote_a_command_line():
    program = "python train.py --token hf_abc123"
    reason = start_failure(f'Error: runc: exec: "{program}": executable file not found in $PATH', program=program)
    assert reason.code == "bad_command"
    assert "hf_abc123" not in reason.text


@pytest.mark.parametrize(
    "keys",
    [
        {"labels": {"rack": "x" * 900_000}},
        {"labels": {"x" * 321: "a"}},
        {"labels": {f"k{n}": "v" for n in range(40_000)}},
        {"vendor": "x" * 65, "gpus": 1},
        {"workdir": "/" + "x" * 4096},
    ],
)
def test_an_oversized_field_is_refused_with_its_limit(keys):
    with pytest.raises(InvalidRequest, match="too many") as refused:
        spec_from_json({"command": ["true"], **keys})
    assert (refused.value.field, refused.value.hint[:11]) == (next(iter(keys)), "use at most")


def test_a_stored_job_beyond_the_limits_opens_and_its_reason_is_cut():
    label = ("rack", "x" * 900_000)
    spec = JobSpec(kind="service", name="old", argv=("A=1", "true"), requirements=Requirements(labels=(label,)))
    assert codec.decode(JobSpec, codec.encode(spec)) == spec
    assert len(with_hint(Reason(code="never_fits", text="=".join(label)), "old").text) == TEXT_CHARS_MAX


def test_gpu_models_may_be_separated_by_commas():
    spec = spec_from_json({"command": ["true"], "gpus": 1, "gpu_model": ["A100, H100", "L4[,0]*"]})
    assert spec.requirements.gpu_models == ("A100", "H100", "L4[,0]*")
