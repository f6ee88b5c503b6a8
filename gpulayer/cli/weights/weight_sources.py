"""Say where a job's weights have come from, and which weights a job with `--uses` has got."""

from collections.abc import Iterator

lazy from gpulayer.wire.api.jobs import GotRevisionJson, JobStatusJson


def source_lines(status: JobStatusJson) -> Iterator[str]:
    for source in status["weight_sources"]:
        yield f"weights: from {source['text']}"
        yield from (f"  note: {text}" for text in source["notes"])


def used_model_lines(status: JobStatusJson) -> Iterator[str]:
    for model in status["uses"]:
        got = ", and then ".join(map(_revision_text, model["got"]))
        yield f"uses: {model['name']}, {got}" if got else f"uses: {model['name']} (revision {model['revision']})"


def _revision_text(got: GotRevisionJson) -> str:
    sources = " and ".join(source["text"] for source in got["weight_sources"])
    return f"revision {got['revision']}{sources and f' from {sources}'}"
