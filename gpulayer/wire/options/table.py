"""The class of each kind of job option."""

from collections.abc import Mapping

from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.options import Kind, Option
from gpulayer.wire.options import health_check, lists, numbers, texts
from gpulayer.wire.options.kind import OptionKind

_CLASSES: Mapping[Kind, type[OptionKind]] = {
    "text": texts.Text,
    "shell": texts.ShellLine,
    "name": texts.Name,
    "image": texts.Image,
    "directory": texts.Directory,
    "bundle": texts.Bundle,
    "choice": texts.Choice,
    "signal": texts.Signal,
    "version": texts.Version,
    "capability": texts.Capability,
    "flag": numbers.Flag,
    "count": numbers.Count,
    "retry": numbers.Attempts,
    "size": numbers.Size,
    "seconds": numbers.Seconds,
    "gpus": numbers.Gpus,
    "cpus": numbers.Cpus,
    "command": lists.Command,
    "patterns": lists.GpuModels,
    "models": lists.Models,
    "names": lists.Jobs,
    "nodes": lists.Nodes,
    "volumes": lists.Volumes,
    "secrets": lists.Secrets,
    "weights": lists.Weights,
    "labels": lists.Labels,
    "env": lists.Variables,
    "check": health_check.Check,
}
_KINDS = {name: _CLASSES[each.kind](each) for name, each in OPTIONS.items()}


def kind_of(option: Option) -> OptionKind:
    return _KINDS[option.attribute]
