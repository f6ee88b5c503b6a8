"""The parts of a node's document that `gpulayer doctor` reads."""


def gpu(index, **changes):
    return {
        "uuid": f"GPU-number-{index}-of-4",
        "index": index,
        "kind": "cuda",
        "model": "A100",
        "memory_mib": 40960,
        "compute_capability": "8.0",
        "source": "nvml",
        "parent": None,
        "unhealthy": None,
        "blocked": False,
        "foreign": False,
        "held_by": [],
    } | changes


def node(name, *devices, **changes):
    return {
        "id": f"n-{name}",
        "name": name,
        "state": "alive",
        "marks": [],
        "devices": list(devices),
        "gpu_detect": "ok",
        "undetected": [],
        "gpulayer_version": "0.7.0",
        "drivers": {"nvidia": "550.54"},
        "is_self": False,
        "gateway": None,
    } | changes
