"""Translate a job's directory and command between a project and its snapshots. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from gpulayer.model.jobs.job import JobSpec


def moved(spec: JobSpec, old: str, new: str) -> JobSpec:
    """`old` is a snapshot, whose name is unique, so it can be replaced wherever it stands."""
    argv = tuple(word.replace(old, new) for word in spec.argv)
    return replace(spec, argv=argv, workdir=spec.workdir and spec.workdir.replace(old, new))


def as_in_project(spec: JobSpec) -> JobSpec:
    """Return the directory and the command as their user has typed them."""
    if spec.code is None or spec.code.snapshot is None:
        return spec
    return moved(spec, spec.code.snapshot.directory, spec.code.project)
