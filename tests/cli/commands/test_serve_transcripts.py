"""What a dry run of gpulayer serve requests and prints."""

import pytest

from gpulayer.cli.commands import serve
from gpulayer.model.errors import Refused
from tests.cli.commands.scripted_shell import InTurn

SERVICE = {"id": "j-llm", "name": "llm", "revision": 1, "keeps_plan": False, "changes": [], "restarts": False}


def plan(explanation="vLLM on 1 GPU", **more):
    spec = {"name": "llm", "command": ["vllm", "serve"], "gpus": 1}
    return {"explanation": [explanation], "notes": [], "spec": spec, "service": None} | more


@pytest.fixture(autouse=True)
def without_progress(monkeypatch):
    """Planning shows its progress from a thread, by the real clock."""
    monkeypatch.setattr(serve, "planned", lambda client, request, wait_seconds: client.plan_model(request))


def test_the_options_reach_the_request_for_a_plan(shell):
    shell.script = {"POST /model-plans": plan(notes=["its context is shortened"])}
    (shell.directory / "llm.toml").write_text("gpus = 2\npriority = 9\n")
    shell.run_with_json("serve Qwen/Qwen3-8B --dry-run")
    for options in (
        "--engine vllm --lora a=alice/first --lora alice/second -- --seed 1",
        "--file llm.toml --gpus 4 --check /ready",
        "--update --unset timeout --owner bob",
        "--unset timeout",
        "--target local --owner bob",
        "--target local --update --nodes 2",
    ):
        shell.run(f"serve Qwen/Qwen3-8B --dry-run {options}")
    shell.assert_transcript()


def test_a_dry_run_says_what_would_happen_to_the_running_service(shell):
    line = "serve Qwen/Qwen3-8B --dry-run"
    changed = plan(service=SERVICE | {"changes": ["gpus"]})
    shell.run(line, {"POST /model-plans": changed})
    kept = InTurn(plan("as before", service=SERVICE | {"keeps_plan": True}, notes=["a newer engine exists"]), plan())
    shell.run_with_json(line, {"POST /model-plans": kept})
    shell.run(f"{line} --update", {"POST /model-plans": kept})
    conflict = InTurn(Refused("llm serves another model", hint="use --name"), plan())
    shell.run(line, {"POST /model-plans": conflict})
    shell.run(f"{line} --update", {"POST /model-plans": conflict})
    limited = InTurn(Refused("the hub is busy", hint="wait", code="hub_rate_limited"), plan())
    shell.run(line, {"POST /model-plans": limited}, "the hub is busy for a moment")
    shell.assert_transcript()
