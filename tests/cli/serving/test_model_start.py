"""What `gpulayer serve` shows while a model starts, and which failures end its wait."""

import pytest

from gpulayer.cli.serving.progress import step_of
from gpulayer.cli.serving.start import ModelStart, StartFailed
from gpulayer.cli.serving.steps import Step, Steps
from gpulayer.model.errors import Unreachable, WaitTimeout
from tests.cli import transcripts
from tests.cli.statuses import (
    EXIT_1,
    JOB,
    LOADING,
    NEVER_FITS,
    NO_CAPACITY,
    NOW,
    PULLING,
    QUEUED,
    ROLLOUT,
    last_exit,
    log_line,
    outlook,
    reason,
    replica,
    service,
    successor,
)
from tests.cli.transcripts import InTurn, stream_of

shown = transcripts.shown

REFERENCES = ["hf://org/qwen", "env://vllm"]
LOG = [
    log_line("run 1 started", kind="run_started"),
    log_line("ValueError: of attempt 1", revision=1),
    log_line("ValueError: of attempt 2", attempt=2, revision=2),
]


def transfer(done_bytes=0, total_bytes=0, failure=None, **changes):
    fields = {"done_bytes": done_bytes, "total_bytes": total_bytes, "failure": failure}
    return fields | {"node": "gpu1", "seconds_left": None} | changes


def model(*transfers):
    return {"reference": "hf://org/qwen", "name": "org/qwen", "transfers": list(transfers)}


def engine(*transfers):
    return {"reference": "env://vllm", "name": "vllm[audio]==1", "transfers": list(transfers)}


def wait(shown, statuses, *, weights=(), log=LOG, **options):
    """The model is ready after these statuses, unless one of them ends the wait."""
    watch = stream_of(*statuses, service(restarts="last"))
    spec = {"kind": "service", "command": ["engine"], "weights": REFERENCES if weights else [], "revision": 1}
    job = shown.handle(JOB, spec=spec, watch=watch, logs=log, quiet=["spec", "watch"])
    try:
        status = ModelStart(shown.handle(weights=weights, quiet=["weights"]), job, **options).until_ready(90)
    except StartFailed as failure:
        shown.remark(f"{failure.output=} {failure.is_of_request=} {failure.is_undone=}")
        raise
    shown.remark("waits on" if status["restarts"] == "last" else f"returns the {status['state']} status")


def test_the_first_failed_run_of_the_new_revision_ends_the_wait(shown):
    failed = replica("backing_off", EXIT_1, last_exit=last_exit())
    restarted = replica("starting", LOADING, run=2, last_exit=last_exit())
    idle = service(replicas=[], state="idle", reason=reason("idle", "scaled to zero"))
    measured = {"start_seconds": 4.0, "min_replicas": 1}
    back = {"revision": 2, "reason": EXIT_1}
    cases = {
        "a failed run": (service(failed), {}),
        "a failed run without a log": (service(failed), {"log": Unreachable("down")}),
        "out of memory": (service(replica("ended", reason("out_of_memory", "out of memory", "raise --memory"))), {}),
        "a failure that only the next run shows": (service(restarted), {}),
        "a failure from before the change": (service(restarted), {"before": service(failed)}),
        "a stopped run": (service(restarted | {"last_exit": last_exit(ended_by="stop:restart")}), {}),
        "a taken port": (service(replica("backing_off", reason("port_taken", "port 20000 is held"))), {}),
        "a cancelled replica": (service(replica("ended", reason("cancelled", "cancelled by ann"))), {}),
        "a surplus replica": (service(replica("starting"), failed | {"surplus": True}), {}),
        "a ready replica that has failed before": (service(replica(last_exit=last_exit()), replica("starting")), {}),
        "no image": (service(replica("waiting", reason("image_unavailable", "manifest unknown", "check it"))), {}),
        "placed again": (service(replica("waiting", reason("retrying", "retry 1 after: exit code 1", "x"))), {}),
        "crash-looping in the queue": (service(replica("waiting", EXIT_1), crash_looping=True), {}),
        "an update that can roll back": (service(failed, rollout=ROLLOUT), {"revision": 2}),
        "an update that cannot": (service(failed, rollout=ROLLOUT | {"back_to": None}), {"revision": 2}),
        "rolled back": (service(rolled_back=back), {"revision": 2}),
        "rolled back without output": (service(rolled_back=back), {"revision": 2, "log": []}),
        "an earlier rollback": (service(rolled_back=back), {"revision": 4}),
        "a rollback before the command": (service(rolled_back=back), {"before": service(revision=2)}),
        "the rollback of an earlier command's update": (
            service(rolled_back=back),
            {"before": service(revision=2, rollout=ROLLOUT)},
        ),
        "the job has failed": (service(state="failed", reason=EXIT_1), {}),
        "the job is cancelled": (service(state="cancelled"), {}),
        "idle before it was ready": (idle | {"autoscaling": measured | {"start_seconds": None}}, {}),
        "idle after it was ready": (idle | {"autoscaling": measured}, {}),
        "idle after a change": (idle | {"autoscaling": measured}, {"before": service()}),
        "an added replica fails": (service(replica(), failed, autoscaling=measured), {}),
        "below its least replicas": (service(autoscaling=measured | {"min_replicas": 2}), {}),
    }
    for title, (status, options) in cases.items():
        with shown.case(title):
            wait(shown, [status], **options)
    with shown.case("timeout"):
        wait(shown, [service(replica("starting", LOADING)), WaitTimeout("the watch has timed out")])
    assert shown.text == shown.snapshot


def test_only_a_lasting_failure_of_every_transfer_ends_the_wait(shown):
    gated = transfer(failure=reason("hub_denied", "the model is gated", "set HF_TOKEN"))
    cases = {
        "gated": [model(gated)],
        "another node goes on": [model(gated, transfer(1, 4))],
        "the hub is down": [model(transfer(failure=reason("hub_unreachable", "no response")))],
        "a full disk": [model(), engine(transfer(failure=reason("disk_full", "no space", "free some")))],
        "another model's": [model(gated) | {"reference": "hf://other"}],
    }
    for title, weights in cases.items():
        with shown.case(title):
            wait(shown, [service(replica("waiting", reason("weights_unavailable", "it has failed")))], weights=weights)
    assert shown.text == shown.snapshot


def test_each_obstacle_of_a_start_is_explained_once(shown):
    def replaced(text):
        return service(replica("starting", warning=reason("build_replaced", text, "update the driver")))

    full = service(replica("waiting", NO_CAPACITY))
    cases = {
        "loading": [service(replica("starting", LOADING))],
        "no free GPU": [full, service(replica("waiting", NO_CAPACITY | {"text": "0 of 2 GPUs free"}))],
        "no free GPU in an update": [full | {"rollout": ROLLOUT}],
        "too large": [service(replica("waiting", NEVER_FITS))],
        "an outlook": [service(replica("waiting", QUEUED), outlook=outlook())],
        "stopping": [service(replica("stopping", NO_CAPACITY))],
        "two fallbacks": [replaced("switched to CUDA 12"), replaced("switched to CUDA 12"), replaced("to the CPU")],
        "serving, while an added replica waits": [
            service(replica(), replica("waiting", NO_CAPACITY), autoscaling={"min_replicas": 0}, outlook=outlook())
        ],
    }
    for title, statuses in cases.items():
        with shown.case(title):
            wait(shown, statuses)
    assert shown.text == shown.snapshot


def test_the_step_names_the_download_the_installation_or_the_engines_latest_line(shown):
    noise = [log_line("GET /health 503"), log_line('{"port": 1}'), log_line("saved", kind="supervisor"), log_line(" ")]
    loading = replica("starting", LOADING, index=1)
    waiting = service(replica("waiting", QUEUED))
    timed = transfer(2**30, 2**32, seconds_left=0.2, bytes_per_second=2.0**20)
    broken = transfer(2**31, 2**32, reason("hub_unreachable", "no response"))
    cases = {
        "ready": (service(replica(), replica("stopping", surplus=True)), [], []),
        "a ready successor": (service(replica(successor=successor("ready", "gpu2"))), [], []),
        "a loading successor": (service(replica(successor=successor("assigned", "gpu2"))), [], Unreachable("down")),
        "pulling": (service(replica("starting", PULLING)), [], []),
        "setting up": (service(replica("starting", reason("setting_up", ""))), [], [log_line("pip install")]),
        "loading": (service(replica(), loading), [], [log_line("shard 1"), log_line("\x1b[1mshard 2 "), *noise]),
        "stalled": (service(loading), [], [log_line(SHARDS, at_utc=NOW - 300), log_line("\x1b[1mwaiting "), *noise]),
        "a new run": (service(loading), [], [log_line("of run 1"), log_line("run 2", kind="run_started")]),
        "backing off": (service(replica("backing_off", EXIT_1)), [model(timed)], []),
        "queued": (waiting, [model()], []),
        "the transfers are unknown": (waiting, Unreachable("down"), []),
        "both begin": (waiting, [engine(transfer()), model(transfer())], []),
        "both advance": (waiting, [engine(transfer(2**20)), model(transfer(1, 2**32), timed, broken)], []),
        "the download fails": (waiting, [model(broken)], []),
    }
    for title, (status, weights, log) in cases.items():
        with shown.case(title):
            client = shown.handle(weights=weights, quiet=["weights"])
            shown.returns(step_of(client, shown.handle(logs=log), REFERENCES, status))
    assert shown.text == shown.snapshot


# Of vLLM 0.36.0, in the order of a first start.
CORE = "(EngineCore pid=7) INFO 01-31 12:00:00 [core.py:163] "
SHARDS = "Loading safetensors checkpoint shards:  50% Completed | 2/4 [00:01<00:01,  1.7it/s]"
ON_PURPOSE = (
    "(EngineCore pid=7) WARNING 01-31 12:00:00 [flashinfer.py:107] FlashInfer kernels are disabled: flashinfer-cubin "
    "is not installed and nvcc (CUDA_HOME, CUDA_PATH, PATH or /usr/local/cuda) or ninja (PATH) is missing. Set "
    "CUDA_HOME to a CUDA toolkit and put ninja on PATH, or run `vllm download-kernels`."
)


@pytest.mark.parametrize(
    ("line", "stage"),
    [
        (f"{CORE}Resolved architecture: Qwen3ForCausalLM", ""),
        (f"{CORE}Initializing a V1 LLM engine (v0.36.0) with config: model='/w'", "starting the engine"),
        (f"{CORE}Loading model from scratch...", "reading the weights"),
        (SHARDS, "reading the weights, 50%"),
        (f"{CORE}Model loading took 15.27 GiB memory and 3.1 seconds", "compiling, and measuring memory"),
        (f"{CORE}GPU KV cache size: 39,872 tokens, Maximum concurrency for 17,408 tokens per request", "warming up"),
        ("Capturing CUDA graphs (FULL):   0%|   | 0/7\rCapturing CUDA graphs (FULL): 100%|#", "capturing CUDA graphs"),
        (f"{CORE}Graph capturing finished in 4 secs, took 0.21 GiB", "warming up"),
        (f"{CORE}init engine (profile, create kv cache, warmup model) took 61.20 s", "starting the server"),
        # Of SGLang 1.0.1 and llama.cpp.
        ("[2026-10-02 09:14:07] Load weight begin. avail mem=78.60 GB", "reading the weights"),
        ("Multi-thread loading shards:  25% Completed | 1/4", "reading the weights, 25%"),
        ("0.00.008.263 I srv    load_model: loading model 'a.gguf'", "reading the weights"),
    ],
)
def test_a_healthy_start_shows_its_stage_and_no_other_line(shown, line, stage):
    log = [log_line(line), *[log_line(ON_PURPOSE)] * 20]
    step = step_of(shown.handle(), shown.handle(logs=log), REFERENCES, service(replica("starting", LOADING)))
    assert step.detail == stage


@pytest.mark.parametrize(("count", "knows_stages"), [(100, True), (1, False)], ids=["repeated", "declared engine"])
def test_without_a_known_stage_the_latest_line_is_shown(shown, count, knows_stages):
    job = shown.handle(logs=[log_line("pulling: 45%")] * count)
    step = step_of(shown.handle(), job, REFERENCES, service(replica("starting", LOADING)), knows_stages=knows_stages)
    assert step.detail == "pulling: 45%"


def test_a_brief_step_leaves_no_line_and_a_long_one_is_repeated(shown):
    def follow(steps, seconds, error=None):
        current = Steps(InTurn(*steps)).__enter__()
        shown.clock.run_thread({1: lambda: current.note("note: a remark"), seconds: lambda: current.__exit__(error)})

    steps = [None, Step("waiting"), *[Step("fetching qwen", "50%", 0.5)] * 3, Step("loading")]
    with shown.case("in a pipe"):
        follow(steps, 30)
    with shown.case("on a terminal", columns=80):
        follow(steps, 4)
    with shown.case("on a terminal, with a failure", columns=80):
        follow([Step("loading")], 2, StartFailed)
    assert shown.text == shown.snapshot
