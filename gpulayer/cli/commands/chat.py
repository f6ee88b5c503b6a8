"""gpulayer chat: a conversation with a served model, through the gateway or with one that runs without a daemon."""

import json
import os
import sys
from collections.abc import Generator, Iterator
from contextlib import closing, suppress

import httpx

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.render import note
from gpulayer.cli.serving.chat_input import messages_of
from gpulayer.cli.serving.model_access import ModelAccess, access_to, access_to_model, way_to
from gpulayer.cli.serving.start import ModelStart
from gpulayer.cli.serving.without_daemon import access_of, local_models
from gpulayer.client.sync import Client
from gpulayer.core.serving.model_job import name_for
from gpulayer.model.errors import GpulayerError, NotFound, PermissionDenied, Unreachable, escaped
from gpulayer.model.serving.model_names import served_name
from gpulayer.model.units import format_duration
from gpulayer.system import waiting

KEY_VARIABLE = "GPULAYER_KEY"
# A request is held while its model starts.
_SILENCE_SECONDS_MAX = 3600.0
_KEY_LABEL = "gpulayer chat"
_ERROR_BYTES_MAX = 2**16
_LISTING_SECONDS_MAX = 5.0


@Help(
    examples={
        "Start a conversation.": "gpulayer chat Qwen/Qwen3-8B",
        "Ask one question.": "gpulayer chat Qwen/Qwen3-8B 'What is Raft?'",
        "Set the system prompt.": "gpulayer chat Qwen/Qwen3-8B --system 'Answer in French.'",
    },
    arguments="[MESSAGE…]",
)
def chat(model: str, /, *message: str, system: str | None = None, connection: Connection = LOCAL) -> None:
    """Talk to a served model. Each line or paste is a message, and /bye or Ctrl-D ends the conversation.

    It uses the key in $GPULAYER_KEY. Without one, it creates a key of yours, and revokes it afterwards.

    Parameters
    ----------
    model
        The name of a model, of its job, or of a route.
    message
        Send only this message. A - before or after it adds what is piped in.
    system
        The system prompt.
    """
    wanted = served_name(model)
    lines = messages_of(message)
    if not connection.finds_a_daemon():
        _talk(*_find_in_foreground(connection, wanted, None), system, lines)
        return
    client = connection.client()
    try:
        access, name = _find_on_cluster(client, wanted, os.environ.get(KEY_VARIABLE) or None)
    except NotFound as error:
        _talk(*_find_in_foreground(connection, wanted, error), system, lines)
        return
    if access.problem:
        raise PermissionDenied(access.problem, hint=f"put it in ${KEY_VARIABLE}")
    try:
        _talk(access, name, system, lines)
    finally:
        if access.key_id:
            with suppress(GpulayerError):
                client.revoke_token(access.key_id)


def _talk(access: ModelAccess, model: str, system: str | None, lines: Iterator[str]) -> None:
    history = [{"role": "system", "content": system}] if system else []
    with httpx.Client(
        base_url=access.base_url,
        headers={"Authorization": f"Bearer {access.key}"} if access.key else {},
        timeout=httpx.Timeout(_SILENCE_SECONDS_MAX, connect=10.0),
        **way_to(access).httpx_options(),
    ) as gateway:
        for line in lines:
            if wait := _wait_text(gateway, model):
                note(wait)
            history.append({"role": "user", "content": line})
            history.append({"role": "assistant", "content": _answer(gateway, model, history)})


def _wait_text(gateway: httpx.Client, model: str) -> str:
    """Describe the wait for a model that is not ready. If there is any problem, the message itself will report it."""
    with suppress(httpx.HTTPError, ValueError, LookupError, TypeError):
        models = gateway.get("models", timeout=_LISTING_SECONDS_MAX).json()["data"]
        about = {each["id"]: each for each in models}[model]["gpulayer"]
        wait, start = about["expected_wait_seconds"], about["start_seconds"]
        if about["state"] == "loading":
            return f"{model} is starting; the expected wait is {format_duration(wait) if wait else 'unknown'}"
        if about["state"] == "stopped":
            return f"{model} is stopped" + (
                f"; it starts in {format_duration(start)} once it has room" if start else ""
            )
    return ""


def _find_in_foreground(connection: Connection, wanted: str, otherwise: NotFound | None) -> tuple[ModelAccess, str]:
    """Return the access to a model that `serve` runs without a daemon, once that is ready, and its name."""
    running = list(local_models(connection))
    for each in running:
        if wanted in (each.record.model, each.job.name):
            return access_of(ModelStart(each.client, each.job).until_ready(None)), each.record.model
    if otherwise is not None:
        raise otherwise
    others = f"use {' or '.join(each.record.model for each in running):.400}; or " if running else ""
    hint = f"{others}run it in another terminal with: gpulayer serve {wanted:.120}"
    raise Unreachable(f"no daemon is running, and no serve command has the model {wanted!r:.120}", hint=hint)


def _find_on_cluster(client: Client, wanted: str, key: str | None) -> tuple[ModelAccess, str]:
    """Return the access to a model, and the name to ask for."""
    allowance = client.allowance()
    if base_url := allowance["base_url"]:
        names = [each["name"] for each in allowance["models"]]
        of_job = [each["name"] for each in allowance["models"] if each["job"] == wanted]
        if name := wanted if wanted in names else next(iter(of_job), None):
            with suppress(PermissionDenied):  # the role read cannot create a key, but may use a public model
                return access_to_model(client, base_url, name, label=_KEY_LABEL, key=key), name
        if client.whoami()["role"] == "consumer":
            hint = f"use one of {', '.join(names):.400}" if names else "ask an admin to share a model"
            raise NotFound(f"no model named {wanted!r:.120} is shared with you", hint=hint)
    # The given key may open more than the caller's own, and otherwise this explains who can give one.
    jobs, name = _find(client, wanted)
    return access_to(client, *jobs, label=_KEY_LABEL, key=key), name


def _find(client: Client, wanted: str) -> tuple[list[str], str]:
    """Return the jobs that can answer, and the name to ask for. A route hides a model, as at the gateway."""
    routes = {route["name"]: [each["job_id"] for each in route["services"]] for route in client.routes()}
    if wanted in routes:
        if not routes[wanted]:
            raise NotFound(f"the route {wanted} has no target left", hint="see gpulayer route list")
        return list(dict.fromkeys(routes[wanted])), wanted
    services = [each["name"] for each in client.jobs() if each["kind"] == "service"]
    served = list(routes)
    for name in sorted(services, key=lambda each: each not in (wanted, name_for(wanted))):
        status = client.job(name).status()
        models = gateway["models"] if (gateway := status.get("gateway")) else []
        if wanted in models or (models and name == wanted):
            return [name], wanted if wanted in models else models[0]
        served += models
    others = f"use one of {', '.join(dict.fromkeys(served)):.400}; or " if served else ""
    hint = f"{others}serve it with: gpulayer serve {wanted:.120}"
    raise NotFound(f"no service has the model {wanted!r:.120}", hint=hint)


def _answer(gateway: httpx.Client, model: str, history: list[dict[str, str]]) -> str:
    """Print the answer as it arrives. On a terminal, Ctrl-C ends only the answer."""
    pieces: list[str] = []
    body = json.dumps({"model": model, "messages": history, "stream": True})

    def lines() -> Generator[str]:
        headers = {"Content-Type": "application/json"}
        with gateway.stream("POST", "chat/completions", content=body, headers=headers) as response:
            if not response.is_success:
                raise _refusal(next(response.iter_bytes(_ERROR_BYTES_MAX), b""), response.status_code)
            if "x-gpulayer-on-cpu" in response.headers:
                note(f"{model} answers on a CPU until a GPU is free")
            yield from response.iter_lines()

    try:
        with closing(waiting.items_of(lines())) as arriving:
            for line in arriving:
                if line.startswith("data:") and (data := line[5:].strip()) != "[DONE]":
                    pieces.append(_print_delta(data))
    except httpx.HTTPError as error:
        raise Unreachable(f"the request to {gateway.base_url} failed: {error}", hint="see gpulayer status") from error
    except KeyboardInterrupt:
        if not sys.stdin.isatty() or not pieces:
            raise
    finally:
        if pieces:
            print(flush=True)
    return "".join(pieces)


def _print_delta(data: str) -> str:
    try:
        delta = (json.loads(data)["choices"] or [{}])[0].get("delta") or {}
        content, thought = delta.get("content") or "", delta.get("reasoning_content") or delta.get("reasoning") or ""
        # A model's output must not control the terminal.
        for text, file in ((thought, sys.stderr), (content, sys.stdout)):
            print("\n".join(escaped(each.expandtabs()) for each in text.split("\n")), end="", file=file, flush=True)
    except ValueError, LookupError, TypeError, AttributeError:
        raise _refusal(data.encode(), 200) from None
    return str(content)


def _refusal(content: bytes, status: int) -> GpulayerError:
    text = content.decode(errors="replace")
    with suppress(ValueError, LookupError, TypeError):
        text = str(json.loads(text)["error"]["message"])
    hint = "gpulayer whoami shows your models and limits" if status in (401, 403, 429) else "see gpulayer job list"
    return GpulayerError(f"the model did not answer (status {status}): {text:.500}", hint=hint)
