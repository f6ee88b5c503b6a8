"""Request bodies with a wrong key."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    pass

WRONG_KEYS: list[dict[str, Any]] = [
    {"comand": ["true"]},
    {"replica": 2},
    {"command": "true"},
    {"command": []},
    {"command": [1]},
    {"replicas": "2"},
    {"replicas": True},
    {"replicas": 0},
    {"replicas": None},
    {"replicas": 1.5},
    {"gpus": 1.5},
    {"gpus": 0.0001},
    {"gpu_model": ["A100"]},
    {"gpus": 1, "gpu_model": ""},
    {"gpus": 1, "gpu_model": ["A100", ""]},
    {"gpus": 1, "gpu_model": "x" * 129},
    {"gpus": 1, "gpu_model": ["A100"] * 33},
    {"kind": "cron"},
    {"port": "yes"},
    {"restart": "always"},
    {"name": "Web Server"},
    {"env": {"A": 1}},
    {"env": {"A=B": "1"}},
    {"workdir": "here"},
    {"timeout_seconds": -1},
    {"priority": 101},
    {"stop_signal": "SEGV"},
    {"labels": ["a"]},
]
