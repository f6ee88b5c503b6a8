"""Explain why no build of an engine runs on a device, and what would make one run. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from gpulayer.core.serving.builds import Build
from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.llama_conda import conda_build_in
from gpulayer.core.serving.needs import Effort, Obstacle
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.fallback import builds_in


class Blocked(NamedTuple):
    """A build that does not run on a device."""

    engine: Engine
    build: Build
    obstacles: Sequence[Obstacle]

    @property
    def is_fixable(self) -> bool:
        return all(each.remedy for each in self.obstacles)

    @property
    def suits_another_kind_of_host(self) -> bool:
        """Whether only a container or WSL keeps it from being fixable."""
        lasting = [each.effort for each in self.obstacles if not each.remedy]
        return set(lasting) == {Effort.ANOTHER_KIND_OF_HOST}

    @property
    def effort(self) -> tuple[Effort, int]:
        return max(each.effort for each in self.obstacles), len(self.obstacles)


def title_of(engine: Engine, build: Build) -> str:
    """Return a name such as `vllm 0.36.0 (from its wheels)`."""
    origins = {"given": "", "installed": "(installed)", "image": "(its image)", "wheels": "(from its wheels)"}
    origins["release"] = f"(its {build.backend} release)"
    origins["conda"] = "(from conda-forge)"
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


def step_to_next_build(spec: JobSpec) -> str:
    """Return how to leave a llama-server that ignores its GPU. The plan has recorded which builds run on that host."""
    builds = builds_in(spec)
    if builds is None or not builds.others:
        return "install a llama-server that is built for this GPU"
    other = builds.others[0]
    if other.image:
        source = "image"
    elif conda_build_in(other.environment):
        source = "conda"
    else:
        source = "release"
    return f"cancel the job, and serve the model with --engine llama.cpp:{source}"


def problem_of(builds: Sequence[Blocked]) -> str:
    return "; ".join(
        f"{title_of(each.engine, each.build)} {', and '.join(obstacle.problem for obstacle in each.obstacles)}"
        for each in builds
    )


def remedy_of(builds: Sequence[Blocked]) -> str:
    """Return the alternatives, or an empty string if no change to the node helps."""
    steps = (" and ".join(obstacle.remedy for obstacle in each.obstacles) for each in builds if each.is_fixable)
    return "; or ".join(dict.fromkeys(steps))
