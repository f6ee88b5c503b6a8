"""Print how to call a model that is ready: its URL, its key, and a request to paste."""

import json as jsonlib
import shlex
from collections.abc import Mapping

from gpulayer.cli.render import make_stdout_private, note, print_json, print_line
from gpulayer.cli.serving.model_access import ModelAccess
from gpulayer.core.serving.engine_features import lacks_of
from gpulayer.model.serving.plan_record import record_in
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.models import ModelPlanJson

_EXAMPLES: Mapping[str, tuple[str, Mapping[str, object]]] = {
    # A model that thinks first would use up a limit before it answers.
    "chat": ("chat/completions", {"messages": [{"role": "user", "content": "Hello!"}]}),
    "completion": ("completions", {"prompt": "Once upon a time", "max_tokens": 50}),
    "embedding": ("embeddings", {"input": "Hello!"}),
    "rerank": ("rerank", {"query": "a pet", "documents": ["a cat", "a car"]}),
}


def print_access(access: ModelAccess, plan: ModelPlanJson, status: JobStatusJson, headline: str, *, json: bool) -> None:
    if access.key:
        make_stdout_private()
    if json:
        found = {"id": status["id"], "name": status["name"], "base_url": access.base_url, "key": access.key}
        found |= {"model": plan["model"], "engine": plan["engine"], "task": plan["task"]}
        print_json(found | lacks_json(plan))
        return
    route, *content = example_request(plan["task"], plan["model"])
    curl = ["curl", f"$OPENAI_BASE_URL/{route}"]
    curl += ['-H "Authorization: Bearer $OPENAI_API_KEY"'] if access.key or access.problem else []
    curl += [f"--cacert {shlex.quote(access.save_authority())}"] if access.authority else []
    note(headline)
    if access.problem:
        note(f"note: {access.problem}; put it in OPENAI_API_KEY")
    if plan["task"] == "transcription":
        note("note: in the request below, replace speech.wav with a recording of yours")
    key = "" if access.problem else f" OPENAI_API_KEY={access.key or 'unused'}"
    print_line(f"export OPENAI_BASE_URL={shlex.quote(access.base_url)}{key}")
    print_line(" ".join([*curl, shlex.join(content)]).rstrip())


def lacks_json(plan: ModelPlanJson) -> dict[str, list[str] | None]:
    spec = plan["spec"]
    record = record_in(spec.get("env") or {})
    return {"lacks": None if record is None else lacks_of(record, spec["weights"])}


def example_request(task: str, model: str) -> list[str]:
    """Return the path of an example request, and curl's arguments for its body."""
    if task == "transcription":
        # With -F, curl would read a file for a name that begins with @ or <.
        return ["audio/transcriptions", "--form-string", f"model={model}", "-F", "file=@speech.wav"]
    if task not in _EXAMPLES:  # a newer daemon's
        return ["models"]
    route, body = _EXAMPLES[task]
    return [route, "-H", "Content-Type: application/json", "-d", jsonlib.dumps({"model": model, **body})]
