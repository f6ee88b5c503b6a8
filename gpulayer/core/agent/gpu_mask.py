"""Apply the CUDA_VISIBLE_DEVICES, ROCR_VISIBLE_DEVICES and HIP_VISIBLE_DEVICES that gpulayer was started with. Pure.

The rules are those of the vendors' runtimes. An entry is an index or a unique UUID prefix, the list ends at its first
invalid entry, and an empty value hides every GPU. HIP's indices count the GPUs that ROCR_VISIBLE_DEVICES leaves, and
HIP reads CUDA_VISIBLE_DEVICES if its own variable is unset.
"""

from collections.abc import Mapping, Sequence

from gpulayer.core.replica.gpu_ids import cuda_uuid

type Masks = tuple[tuple[str, str], ...]
"""The variables that are set, with their values."""

_CUDA = "CUDA_VISIBLE_DEVICES"
_ROCR = "ROCR_VISIBLE_DEVICES"
_HIP = "HIP_VISIBLE_DEVICES"
_VALUE_CHARACTERS_SHOWN = 100


def masks_of(environment: Mapping[str, str]) -> Masks:
    return tuple((name, environment[name]) for name in (_CUDA, _ROCR, _HIP) if name in environment)


def hidden_by(masks: Masks, kind: str, gpus: Sequence[str], parents: Mapping[str, str]) -> dict[str, str]:
    """Return the devices of one kind that the masks hide, each with a reason such as `by CUDA_VISIBLE_DEVICES='1'`.

    `gpus` lists the UUIDs in index order, with "" for an unreadable GPU. `parents` maps MIG instances to their GPUs.
    """
    values = dict(masks)
    names = {"cuda": (_CUDA,), "rocm": (_ROCR, _HIP if _HIP in values else _CUDA)}.get(kind, ())
    hidden: dict[str, str] = {}
    for name in filter(values.__contains__, names):
        selected = _selected(values[name], gpus, list(parents))
        visible = {*selected, *(parents[uuid] for uuid in selected if uuid in parents)}
        visible |= {instance for instance, parent in parents.items() if parent in selected}
        reason = f"by {name}={values[name][:_VALUE_CHARACTERS_SHOWN]!r}"
        hidden |= {uuid: reason for uuid in (*gpus, *parents) if uuid and uuid not in visible}
        gpus = selected
    return hidden


def _selected(value: str, gpus: Sequence[str], instances: Sequence[str]) -> list[str]:
    selected: list[str] = []
    for entry in (each.strip().casefold() for each in value.split(",")):
        if entry.isascii() and entry.isdecimal() and len(entry) < 10:
            matches = gpus[int(entry) : int(entry) + 1]
        else:
            matches = [uuid for uuid in (*gpus, *instances) if uuid and _is_named(uuid, entry)]
        if len(matches) != 1 or (matches[0] and matches[0] in selected):
            break
        selected += matches
    return selected


def _is_named(uuid: str, entry: str) -> bool:
    is_prefix = entry.startswith(("gpu-", "mig-")) and len(entry) > len("gpu-")
    return entry == uuid.casefold() or (is_prefix and cuda_uuid(uuid).casefold().startswith(entry))
