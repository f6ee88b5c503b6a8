"""What the host has, as NVIDIA's own tools and its PyTorch report it. Nothing here asks gpulayer."""

import ctypes
import json
import os
import platform
import shutil
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import gpulayer
from tests.hardware import brought_engine
from tests.hardware.case import Skipped, wait_for

PROGRAMS = Path(__file__).with_name("programs")
ANSWER_SECONDS_MAX = 60
# The driver frees the memory of the previous case's processes shortly after they have ended.
RELEASE_SECONDS_MAX = 10


class Card(NamedTuple):
    uuid: str
    name: str
    driver: str
    compute_capability: str
    total_mib: int
    used_mib: int
    busy_percent: int


def _query(option, fields):
    command = ["nvidia-smi", f"--query-{option}={fields}", "--format=csv,noheader,nounits"]
    printed = subprocess.check_output(command, text=True, timeout=ANSWER_SECONDS_MAX)
    return [line.split(", ") for line in printed.splitlines()]


def _number(text):
    """nvidia-smi prints `[N/A]` for a figure that the card lacks."""
    return int(text) if text.isdigit() else 0


def cards():
    rows = _query("gpu", "uuid,name,driver_version,compute_cap,memory.total,memory.used,utilization.gpu")
    return [Card(*row[:4], *map(_number, row[4:])) for row in rows]


def now(card):
    return next(each for each in cards() if each.uuid == card.uuid)


def processes_on(card):
    """Return the MiB of each pid."""
    rows = _query("compute-apps", "gpu_uuid,pid,used_memory")
    return {int(pid): _number(mib) for uuid, pid, mib in rows if uuid == card.uuid}


@dataclass
class Host:
    work: Path
    cards: list
    is_null_gpu: bool
    commit: str
    python: dict
    """What programs/describe_python.py has printed. Empty if there is no such Python."""
    vllm: Path | None
    engine: str
    """Describes `vllm`, or what is missing."""
    image: str | None

    @property
    def is_root(self):
        return os.geteuid() == 0

    def free_card(self):
        """Return the NVIDIA GPU for a case that needs only one."""
        if not self.cards:
            raise Skipped("an NVIDIA GPU, and nvidia-smi on PATH")
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        allowed = [
            card
            for index, card in enumerate(self.cards)
            if visible is None or {str(index), card.uuid} & set(visible.split(","))
        ]
        card = wait_for(lambda: next((each for each in allowed if not processes_on(each)), None), RELEASE_SECONDS_MAX)
        assert card, "every GPU has a process"
        return now(card)

    def has(self, package):
        return package in self.python.get("packages", {})

    def python_with(self, *packages):
        if missing := [each for each in packages if not self.has(each)]:
            raise Skipped(f"a Python with {' and '.join(missing)}; name it with --python")
        return self.python["executable"]

    def engine_directory(self):
        """Return the directory with `vllm` and its `python`."""
        if self.vllm is None:
            raise Skipped(self.engine)
        return self.vllm.parent

    def described(self):
        packages = self.python.get("packages", {})
        return {
            "cards": [f"{card.name}, {card.total_mib} MiB, driver {card.driver}" for card in self.cards],
            "is_null_gpu": self.is_null_gpu,
            "gpulayer": gpulayer.__version__,
            "commit": self.commit,
            "date": f"{datetime.now(UTC):%Y-%m-%d}",
            "kernel": platform.release(),
            "cpus": os.process_cpu_count(),
            "is_root": self.is_root,
            "python": self.python.get("version"),
            **{name: packages.get(name) for name in ("torch", "transformers", "jax")},
            "engine": self.engine if self.vllm else None,
        }

    def for_engine(self):
        """Return what `.ci/run gpu-kit --engine-for` reads."""
        return {
            "python": self.python.get("version"),
            "compute_capabilities": sorted({card.compute_capability for card in self.cards}),
            "packages": self.python.get("packages", {}),
        }


def survey(work, *, python, image, kit):
    own_vllm = shutil.which("vllm")
    vllm = own_vllm and Path(own_vllm).resolve()
    described = _describe(python or (vllm and vllm.with_name("python")) or "python3")
    if vllm:
        engine = f"the host's own vLLM {described.get('packages', {}).get('vllm', '')}"
    else:
        vllm, engine = brought_engine.install(kit, described)
    return Host(work, _cards_if_any(), _is_null_gpu(), commit_of(kit), described, vllm, engine, image)


def commit_of(kit):
    if kit:
        return (kit / "commit").read_text().strip()
    command = ["git", "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]
    return subprocess.run(command, cwd=PROGRAMS, capture_output=True, text=True).stdout.strip()


def _describe(python):
    try:
        printed = subprocess.check_output([python, PROGRAMS / "describe_python.py"], timeout=ANSWER_SECONDS_MAX)
    except (OSError, subprocess.SubprocessError) as error:
        print(f"cannot ask {python} for its packages: {error}", file=sys.stderr)
        return {}
    return json.loads(printed)


def _cards_if_any():
    try:
        return cards()
    except (OSError, subprocess.SubprocessError) as error:
        print(f"nvidia-smi does not answer: {error}", file=sys.stderr)
        return []


def _is_null_gpu():
    """The library says so itself. A guess from wrong results would excuse a faulty card."""
    with suppress(OSError):
        return hasattr(ctypes.CDLL("libcuda.so.1"), "null_gpu_unmodelled")
    return False
