"""The clients' results have the daemon's response types, so that a type checker finds a wrong key."""

import inspect
import re
import subprocess
import sys
from annotationlib import Format, get_annotations
from pathlib import Path
from typing import get_args, get_type_hints, is_typeddict

import pytest

import gpulayer as gl
from gpulayer import types
from gpulayer.client.balancing.endpoint_pool import policy_of
from gpulayer.model.jobs.services.check import OPTIONS as CHECK_OPTIONS
from gpulayer.wire.api.job_spec import SPEC_KEYS, spec_to_json
from tests.house.floors import modules_on

PACKAGE = Path(gl.__file__).parent
RESULT_TYPES = [getattr(types, name) for name in types.__all__]
# These handle options, request bodies, files or undecoded JSON, whose keys no type describes.
WITH_UNTYPED_DICTS = {
    *(f"cli/jobs/{name}" for name in ("check_options", "job_file", "job_options", "later")),
    *(f"cli/commands/{name}" for name in ("job_logs", "resources", "sign_in", "systemd", "updates")),
    *(f"client/methods/{name}" for name in ("admin_calls", "job_calls", "logs", "model_calls", "ranking")),
    *(f"client/transfers/{name}" for name in ("bundle_notes", "bundle_upload", "weight_upload")),
    *(f"optional/doctor/{name}" for name in ("command", "gpu_test", "report")),
    *(f"optional/apply/cli/{name}" for name in ("files", "models", "to_json", "to_toml")),
    *(
        "cli/access/people_report",
        "optional/executor/executor",
    ),
    *(
        "cli/run/advice",
        "cli/run/command",
        "cli/commands/run",
        "cli/commands/jobs",
        "client/run/origin",
        "client/run/run_again",
    ),
    *(f"optional/slurm/cli/{name}" for name in ("command", "nodes", "options", "submit_line", "translation")),
    *(f"client/{name}" for name in ("check", "balancing/endpoint_pool", "requests", "connecting/session")),
}
SOURCES = {
    str(path.relative_to(PACKAGE).with_suffix("")): path.read_text()
    for floor in ("cli", "client")
    for path in modules_on(floor)
}


@pytest.mark.parametrize("kind", [gl.Client, gl.Job, gl.aio.Client, gl.aio.Job])
def test_no_method_returns_an_untyped_result(kind: type) -> None:
    methods = {name: each for name, each in vars(kind).items() if inspect.isfunction(each) and name[0] != "_"}
    results = {name: get_annotations(each, format=Format.STRING)["return"] for name, each in methods.items()}
    results.pop("result", None)  # the job itself chooses these keys
    assert not {name: result for name, result in results.items() if re.search(r"\b(Any|dict|Mapping|Json)\b", result)}


def test_only_the_listed_modules_have_untyped_dicts() -> None:
    assert {name for name, source in SOURCES.items() if re.search(r"\w\[str, Any\]", source)} == WITH_UNTYPED_DICTS


def test_every_key_that_is_read_with_get_exists() -> None:
    """mypy accepts any key in `get`, which is how the keys that an older daemon lacks are read.

    `chat` reads a model's responses instead, `sign_in` a provider's, `logins` its file, and the others srun's options.
    """
    keys = {key for each in RESULT_TYPES for key in each.__annotations__}
    keys.add("staying")  # of a prune's response, of which a method returns only a part
    exempt = {
        "cli/commands/chat",
        "optional/demo/sample_jobs",  # its stand-in model reads a chat request
        "cli/access/sign_in",
        "client/connecting/logins",
        "optional/slurm/cli/checks",
        "optional/slurm/cli/mode",
    }
    unknown = {
        (name, key)
        for name in (SOURCES.keys() - WITH_UNTYPED_DICTS - exempt) | {"client/balancing/endpoint_pool"}
        for key in re.findall(r"""(?<!keys)\.get\(["']([a-z_]+)["']""", SOURCES[name])
        if key not in keys
    }
    assert not unknown


def test_every_nested_type_is_public() -> None:
    pending = [hint for each in RESULT_TYPES for hint in get_type_hints(each).values()]
    while pending:
        hint = pending.pop()
        assert not is_typeddict(hint) or hint in RESULT_TYPES, f"add {hint} to gpulayer/types.py"
        pending += get_args(hint)


def test_the_specification_has_a_key_for_each_option() -> None:
    assert types.Specification.__annotations__.keys() == {"revision", *SPEC_KEYS}
    assert types.CheckSpecification.__annotations__.keys() == CHECK_OPTIONS.keys()


@pytest.mark.parametrize("options", [{}, {"model": "m"}, {"model": "m", "balance": "session"}])
def test_a_balancer_defaults_to_the_policy_of_the_gateway(options: dict[str, str]) -> None:
    """It looked for the key `models`, and so never chose `prefix` for a service with a model."""
    spec = gl.service(["serve"], **options).spec
    assert policy_of("llm", spec_to_json(spec)) == spec.policy


def test_the_client_does_not_load_the_types() -> None:
    source = "import sys, gpulayer.client.sync; print([name for name in sys.modules if 'wire.api' in name])"
    assert subprocess.run([sys.executable, "-c", source], capture_output=True, text=True).stdout == "[]\n"


@pytest.mark.full
def test_a_type_checker_finds_a_mistyped_key(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text("""
import gpulayer as gl
from gpulayer.types import ReplicaJson

async def main(job: gl.Job, other: gl.aio.Job) -> None:
    replica: ReplicaJson = job.cancel(wait=30)["replicas"][0]
    status: gl.types.JobStatusJson = await other.status()
    print(replica["endpiont"], job.spec()["models"], (await other.status())["stat"], job.cancel()["replicas"])
""")
    command = [sys.executable, "-m", "mypy", "--strict", str(tmp_path / "program.py")]
    output = subprocess.run(command, cwd=PACKAGE.parent, capture_output=True, text=True, timeout=300).stdout
    keys = re.findall(r': error: (?:TypedDict "\w+" has no key )?"(\w+)"', output)
    assert (keys, output.count(": error: ")) == (["endpiont", "models", "stat", "replicas"], 4), output
