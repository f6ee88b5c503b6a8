"""gpulayer model list, pull, remove and accept."""

import os
import time
from contextlib import suppress

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.errors import Interrupted
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import JobName, Json
from gpulayer.cli.progress_bar import ProgressBar
from gpulayer.cli.render import Row, note, print_json, print_line, print_table
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.client.methods.model_calls import model
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.trees.weights import parse_reference
from gpulayer.model.units import counted, format_bytes, format_duration
from gpulayer.system.files import is_rooted
lazy from gpulayer.wire.api.responses.models import WeightsJson, WeightTransfer

_POLL_SECONDS = 0.25
_LINE_SECONDS = 10.0


@Help(examples={"List the stored weights.": "gpulayer model list"})
def model_list(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """List the weights that nodes hold or are fetching, and the jobs that use them."""
    found = connection.client().weights()
    if json:
        print_json({"weights": found})
        return
    rows = [
        Row(
            (
                each["name"],
                parse_reference(each["reference"]).revision[:8] or "-",
                format_bytes(each["size_bytes"]),
                ",".join(each["nodes"]) or "-",
                ",".join(each["jobs"]) or "-",
                _progress(each)[1] if each["transfers"] else "-",
            ),
            notes=(f"from {source['text']}",) if (source := each["source"]) else (),
        )
        for each in found
    ]
    print_table(
        ("NAME", "REVISION", "SIZE", "NODES", "JOBS", "FETCHING"),
        rows,
        names=("NAME",),
        optional=("REVISION",),
        is_whole_elsewhere=True,
    )


@Help(
    examples={
        "Fetch a model to every node.": "gpulayer model pull Qwen/Qwen3-8B",
        "Fetch it to one node.": "gpulayer model pull Qwen/Qwen3-8B --node gpu1",
        "Upload a local directory in the background.": "gpulayer model pull ./my-model --detach",
    }
)
def model_pull(
    source: str,
    /,
    *,
    node: tuple[str, ...] = (),
    detach: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Fetch weights to nodes ahead of time.

    Parameters
    ----------
    source
        A model's name, for the files that serve would use; or a reference or a directory, as for --weights.
    node
        A node to fetch them to. Repeatable. Default: every schedulable node.
    detach
        Return at once; gpulayer model list shows the progress.
    """
    client = connection.client()
    client.on_upload = UploadPrinter()
    is_reference = "://" in source and not source.startswith(("https://", "http://"))
    if not is_reference and not is_rooted(source) and not source.startswith((".", "~")) and not os.path.exists(source):
        source = _reference_of_model(client, source)
    pulled = client.pull_weights(source, node)
    try:
        if not detach:
            _until_fetched(client, pulled["reference"], set(pulled["nodes"]))
    except KeyboardInterrupt:
        raise Interrupted("the pull continues", hint="see gpulayer model list; gpulayer model remove ends it") from None
    if json:
        print_json(pulled)
    else:
        print_line(pulled["reference"])


@Help(examples={"Evaluate the old weights after all.": "gpulayer model accept tuned"})
def model_accept(job: JobName, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Keep a model's old weights after a failed training.

    Jobs can then use the model again without a warning, and a rerun of the training no longer updates it.
    """
    accepted = connection.client().job(job).accept_weights()
    if json:
        print_json(accepted)
        return
    sources = " and ".join(each["text"] for each in accepted["weight_sources"])
    outcome = "keeps" if accepted["was_missing"] else "lacks no update; it has"
    note(f"{accepted['name']} {outcome} revision {accepted['revision']}{sources and f', from {sources}'}")


def _reference_of_model(client: Client, name: str) -> str:
    """Return the files that serve would take from the hub, or else those of the model that it serves by this name."""
    try:
        return str(client.plan_model(model(name))["spec"]["weights"][0])
    except GpulayerError:
        with suppress(GpulayerError):  # the hub's error says more
            spec = client.job(name).spec()
            if name in spec["model"] and spec["weights"]:
                return spec["weights"][0]
        raise


def _until_fetched(client: Client, reference: str, nodes: set[str]) -> None:
    bar = ProgressBar()
    noted_at = time.monotonic()
    try:
        while True:
            found = next((each for each in client.weights() if each["reference"] == reference), None)
            if found is not None and nodes <= set(found["nodes"]):
                return
            if found is None or not found["transfers"]:
                # The pull has ended with its leader, or some of its nodes are down.
                if found is None:
                    raise Refused("the pull has ended, because it was removed or the leader changed", hint="repeat it")
                if time.monotonic() - noted_at >= _LINE_SECONDS:
                    noted_at, left = time.monotonic(), sorted(nodes - set(found["nodes"]))
                    note(f"waiting for {', '.join(left[:8])}")
                    client.pull_weights(reference, left)
            else:
                for transfer in found["transfers"]:
                    if failure := transfer["failure"]:
                        hint = f"{failure['hint']}; it is retried until gpulayer model remove {found['name']}"
                        raise GpulayerError(failure["text"], hint=hint, code=failure["code"])
                fraction, text = _progress(found)
                if not bar.show(fraction, text) and time.monotonic() - noted_at >= _LINE_SECONDS:
                    noted_at = time.monotonic()
                    note(text)
            time.sleep(_POLL_SECONDS)
    finally:
        bar.clear()


def _progress(weights: WeightsJson) -> tuple[float, str]:
    """Describe the transfer that is furthest behind."""

    def fraction(transfer: WeightTransfer) -> float:
        return transfer["done_bytes"] / max(1, transfer["total_bytes"])

    last = min(weights["transfers"], key=lambda each: (not each["failure"], fraction(each)))
    if last["failure"]:
        return fraction(last), last["failure"]["text"]
    where = last["node"] if len(weights["transfers"]) == 1 else counted(len(weights["transfers"]), "node")
    if weights["reference"].startswith("env://"):  # an installation has no total
        return 0.0, f"{format_bytes(last['done_bytes'])} installed on {where}"
    left = "" if last["seconds_left"] is None else f", {format_duration(max(1, round(last['seconds_left'])))} left"
    return fraction(last), f"{fraction(last):.0%} to {where}, {format_bytes(int(last['bytes_per_second']))}/s{left}"


@Help(examples={"Delete every revision of a model.": "gpulayer model remove Qwen/Qwen3-8B"})
def model_remove(name: str, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Delete weights that no live job uses from every node.

    The name of a live model means its older versions.

    Parameters
    ----------
    name
        A name from gpulayer model list or serve, which means all its revisions, or a whole reference.
    """
    found = connection.client().remove_weights(name)
    if json:
        print_json(found)
    for reference in () if json else found["removed"]:
        print_line(f"removed {reference}")
    if jobs := found["used_by"]:
        note(f"note: kept the versions that are in use by {', '.join(jobs)}, also for job rollback --weights")
    if found["unreachable"]:
        note(f"warning: {', '.join(found['unreachable'])} could not be reached; repeat this later")
