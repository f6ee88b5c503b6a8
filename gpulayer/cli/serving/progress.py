"""Tell from a model's job which step of its start is under way: a download, an installation, a pull or the loading."""

import re
import time
from collections.abc import Collection, Sequence
from contextlib import suppress

from gpulayer.cli.render import reason_code, reason_sentence
from gpulayer.cli.serving.steps import Step
from gpulayer.client.methods.logs import LogLine
from gpulayer.client.sync import Client, Job
from gpulayer.core.replica.start_errors import plain_line
from gpulayer.model.errors import GpulayerError
from gpulayer.model.reasons.containers import PULLING
from gpulayer.model.reasons.starts import SETTING_UP
from gpulayer.model.units import format_bytes, format_duration
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReplicaJson, SuccessorInstance
lazy from gpulayer.wire.api.responses.models import WeightsJson, WeightTransfer

# An engine prints dozens of lines within one stage.
_TAIL_LINES = 100
# A healthy compilation can take minutes.
_STALL_SECONDS = 300.0
# The line with which vLLM, SGLang, llama.cpp or transformers begins each stage. Their other lines include warnings
# about our own settings, such as "FlashInfer kernels are disabled".
_STAGES = (
    (r"Initializing a V1 LLM engine", "starting the engine"),
    (r"Loading model from scratch|Starting to load model|Load weight begin|: loading model", "reading the weights"),
    (r"(?:checkpoint shards|loading shards|^Loading weights).*?: +(\d+%)", r"reading the weights, \1"),
    (r"Model loading took|Load weight end", "compiling, and measuring memory"),
    (r"KV cache size: |Graph capturing finished", "warming up"),
    (r"Capturing .*CUDA graphs|Capturing batches|CUDA graph begin", "capturing CUDA graphs"),
    (r"init engine \(", "starting the server"),
)
# An engine logs each request of the health check.
_REQUEST_LINE = re.compile(r"\b(?:GET|HEAD) /")
# Engines also log their settings, as JSON or as Python's form of a dict or an object, on one line or on many.
_DATA_LINE = re.compile(r"""["']\s*:\s|["']:["'\d\[{]|\w\(\w+=|^[]{}"]|[{[]$""")


def pending_instance(status: JobStatusJson) -> tuple[int, ReplicaJson | SuccessorInstance] | None:
    """Return the first instance that is not ready, with its replica's index."""
    for replica in status["replicas"]:
        if replica["successor"]:
            return replica["index"], replica["successor"]
        if replica["state"] != "ready" and not replica["surplus"]:
            return replica["index"], replica
    return None


def transfers_of(client: Client, references: Collection[str]) -> list[WeightsJson]:
    """Return those of a job's weights that are on their way to a node."""
    return [each for each in client.weights() if each["reference"] in references and each["transfers"]]


def step_of(
    client: Client, job: Job, references: Collection[str], status: JobStatusJson, *, knows_stages: bool = True
) -> Step | None:
    """Never raises: without the details, the status still names the step. A declared engine's stages are unknown."""
    if (pending := pending_instance(status)) is None:
        return None
    index, instance = pending
    reason = instance["reason"]
    node = instance["node"]
    if instance["state"] == "ready":  # a new instance, which is about to take over
        return None
    if reason_code(reason) == PULLING.code:
        return Step("getting the engine's image", reason_sentence(reason))
    if node and reason_code(reason) == SETTING_UP.code:
        return Step(f"running the setup on {node}", _latest_line(_lines_of_run(job, index)))
    if node and instance["state"] in ("assigned", "starting"):
        lines = _lines_of_run(job, index)
        return Step(f"loading the model on {node}", _stage_or_stall(lines) if knows_stages else _latest_line(lines))
    with suppress(GpulayerError):
        if not node and (step := _transfer_step(transfers_of(client, references))):
            return step
    return Step("waiting", reason_sentence(reason))


def _transfer_step(arriving: list[WeightsJson]) -> Step | None:
    """Describe a download and an installation together, because they run side by side."""
    steps: list[Step] = []
    for weights in sorted(arriving, key=lambda each: each["reference"].startswith("env://")):
        furthest = max(weights["transfers"], key=lambda each: (not each["failure"], each["done_bytes"]))
        if weights["reference"].startswith("env://"):
            done = format_bytes(furthest["done_bytes"]) if furthest["done_bytes"] else "starting"
            package = re.split(r"[\[=]", weights["name"])[0]
            steps.append(Step(f"installing {package}", done))
        else:
            steps.append(_download_step(weights["name"], furthest))
        if failure := furthest["failure"]:
            steps[-1] = steps[-1]._replace(detail=failure["text"], fraction=None)
    if not steps:
        return None
    first, *others = steps
    return first._replace(detail="; ".join([first.detail, *(f"{each.title}: {each.detail}" for each in others)]))


def _download_step(name: str, transfer: WeightTransfer) -> Step:
    total = transfer["total_bytes"]
    left = transfer["seconds_left"]
    fraction = transfer["done_bytes"] / max(1, total)
    detail = f"{fraction:.0%} of {format_bytes(total)}" if total else "starting"
    if left is not None:
        detail += f", {format_bytes(int(transfer['bytes_per_second']))}/s, {format_duration(max(1, round(left)))} left"
    return Step(f"fetching {name.rpartition('/')[2]}", detail, fraction)


def _lines_of_run(job: Job, replica: int) -> list[LogLine]:
    """Return the last output of the replica's current run, beginning with the newest line."""
    lines: list[LogLine] = []
    with suppress(GpulayerError):
        for line in reversed(list(job.logs(replica=replica, tail=_TAIL_LINES))):
            if line.kind == "run_started":
                break
            if line.kind == "output":
                lines.append(line)
    return lines


def _stage_or_stall(lines: Sequence[LogLine]) -> str:
    """Name the engine's stage. If that lasts too long, quote its latest line instead, which may say why."""
    if not lines:
        return ""
    beginning = next((line for line in lines if _stage_of(line)), lines[-1])
    # An engine that keeps repeating an error pushes the beginning of its stage out of sight.
    has_lost_stage = len(lines) >= _TAIL_LINES and not _stage_of(beginning)
    has_stalled = has_lost_stage or time.time() - beginning.at_utc >= _STALL_SECONDS
    return _latest_line(lines) if has_stalled else _stage_of(beginning)


def _stage_of(line: LogLine) -> str:
    text = plain_line(line.text)
    for pattern, stage in _STAGES:
        if found := re.search(pattern, text):
            return found.expand(stage)
    return ""


def _latest_line(lines: Sequence[LogLine]) -> str:
    texts = (plain_line(line.text).strip() for line in lines)
    return next(filter(is_progress, texts), "")


def is_progress(line: str) -> bool:
    """Return whether a line of an engine's output tells a person what the engine is doing."""
    return bool(line) and not _REQUEST_LINE.search(line) and not _DATA_LINE.search(line)
