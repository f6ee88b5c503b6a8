"""Write the Prometheus text format, version 0.0.4."""

from collections.abc import Mapping
from itertools import accumulate
from typing import Literal, TypeAlias

from gpulayer.model.serving.histogram import Histogram

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
PREFIX = "gpulayer_"

Labels: TypeAlias = tuple[str, ...]
type Samples[Key: Labels] = Mapping[Key, float | None]
"""By the values of their labels. None is unknown, and is omitted."""


class Exposition:
    """Each method adds one metric family. Names are given without PREFIX."""

    def __init__(self) -> None:
        self._lines: list[str] = []

    def gauge(self, name: str, text: str, value: float) -> None:
        self.family("gauge", name, text, (), {(): value})

    def gauges[Key: Labels](self, name: str, text: str, labels: Labels, samples: Samples[Key]) -> None:
        self.family("gauge", name, text, labels, samples)

    def counters[Key: Labels](self, name: str, text: str, labels: Labels, samples: Samples[Key]) -> None:
        self.family("counter", name, text, labels, samples)

    def family[Key: Labels](
        self,
        kind: Literal["gauge", "counter", "histogram", "summary"],
        name: str,
        text: str,
        labels: Labels,
        samples: Samples[Key],
    ) -> None:
        self._lines += f"# HELP {PREFIX}{name} {text}", f"# TYPE {PREFIX}{name} {kind}"
        for values, value in samples.items():
            if value is not None:
                self.sample(name, value, _pairs(labels, values))

    def histograms[Key: Labels](
        self, name: str, text: str, bounds: tuple[float, ...], labels: Labels, histograms: Mapping[Key, Histogram]
    ) -> None:
        self.family("histogram", name, text, labels, {})
        limits = [*(repr(float(bound)) for bound in bounds), "+Inf"]
        for values, histogram in histograms.items():
            pairs = _pairs(labels, values)
            start = f"{PREFIX}{name}_bucket{{{pairs}{',' if pairs else ''}"
            buckets = zip(limits, accumulate(histogram.counts), strict=True)
            self._lines += [f'{start}le="{limit}"}} {count}' for limit, count in buckets]
            self.sample(f"{name}_sum", histogram.sum_seconds, pairs)
            self.sample(f"{name}_count", histogram.count, pairs)

    def sample(self, name: str, value: float, pairs: str = "") -> None:
        """Add a sample to the latest family."""
        self._lines.append(f"{PREFIX}{name}{{{pairs}}} {float(value)}" if pairs else f"{PREFIX}{name} {float(value)}")

    def encoded(self) -> bytes:
        return "\n".join((*self._lines, "")).encode(errors="replace")


def _pairs(labels: Labels, values: Labels) -> str:
    escaped = [value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n") for value in values]
    return ",".join([f'{label}="{value}"' for label, value in zip(labels, escaped, strict=True)])
