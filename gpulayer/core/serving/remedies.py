"""Explain why no build of an engine runs on a device, and what would make one run. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from gpulayer.core.serving.builds import Build
from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.needs import Obstacle


class Blocked(NamedTuple):
    """A build that does not run on a device."""

    engine: Engine
    build: Build
    obstacles: Sequence[Obstacle]

    @property
    def is_fixable(self) -> bool:
        return all(each.remedy for each in self.obstacles)


def title_of(engine: Engine, build: Build) -> str:
    """Return a name such as `vllm 0.36.0 (from its wheels)`."""
    origins = {"given": "", "installed": "(installed)", "image": "(its image)", "wheels": "(from its wheels)"}
    origins["release"] = f"(its {build.backend} release)"
    return " ".join(filter(None, (engine.name, build.version, origins[build.source])))


def nearest(blocked: Sequence[Blocked]) -> list[Blocked]:
    """Return the builds worth naming: of each source and backend, the one that needs the fewest changes to the node.

    If no change helps, that is the one build with the fewest reasons. `blocked` is in the order of preference.
    """
    fixable = [each for each in blocked if each.is_fixable]
    if not fixable:
        least = min(blocked, key=lambda each: sum(not obstacle.remedy for obstacle in each.obstacles))
        return [least._replace(obstacles=[each for each in least.obstacles if not each.remedy])]
    by_source: dict[tuple[str, str], Blocked] = {}
    for each in sorted(fixable, key=lambda each: len(each.obstacles)):
        by_source.setdefault((each.build.source, each.build.backend), each)
    return list(by_source.values())


def problem_of(builds: Sequence[Blocked]) -> str:
    return "; ".join(
        f"{title_of(each.engine, each.build)} {', and '.join(obstacle.problem for obstacle in each.obstacles)}"
        for each in builds
    )


def remedy_of(builds: Sequence[Blocked]) -> str:
    """Return the alternatives, or an empty string if no change to the node helps."""
    steps = (" and ".join(obstacle.remedy for obstacle in each.obstacles) for each in builds if each.is_fixable)
    return "; or ".join(dict.fromkeys(steps))
