"""The job options that a node must satisfy: GPUs, CPUs, memory, labels, volumes and software."""

import math
from typing import Annotated

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.image import READ_ONLY, is_reference
from gpulayer.model.jobs.limits import CPU_LIMIT_MILLI_MIN, LABEL_CHARS_MAX, LABELS_MAX, PIDS_MAX
from gpulayer.model.jobs.options import InvalidOption, Setting, option, options_of, validate_declared
from gpulayer.model.nodes.node import ACCELERATOR_KINDS
from gpulayer.model.nodes.software import SOFTWARE_PATTERN
from gpulayer.model.units import MILLI
from gpulayer.model.versions import parse_range


class Requirements(Struct, frozen=True, kw_only=True):
    """The resources that one replica needs."""

    accelerator: Annotated[
        str | None,
        option(
            "choice",
            "Kind of device.",
            group="resources",
            choices=ACCELERATOR_KINDS,
            default_text="any if GPUs are requested, else none",
            jobs_may_set=True,
        ),
    ] = None
    gpus_milli: Annotated[
        int,
        option(
            "gpus",
            "GPUs per replica, such as 2, or 0.5 for a share of one.",
            group="resources",
            default_text="0",
            jobs_may_set=True,
        ),
    ] = 0
    gpu_models: Annotated[
        tuple[str, ...],
        option(
            "patterns",
            "GPU model, such as A100, or a pattern such as '*A100*'. One of several must match.",
            group="resources",
            json="gpu_model",
            nullable=True,
            jobs_may_set=True,
        ),
    ] = ()
    gpu_memory_mib: Annotated[
        int,
        option(
            "size",
            "Minimum memory of each GPU. For a share, the memory of that share.",
            group="resources",
            nullable=True,
            jobs_may_set=True,
        ),
    ] = 0
    vendor: Annotated[
        str | None, option("text", "Vendor of the device: nvidia, amd or apple.", group="resources", jobs_may_set=True)
    ] = None
    compute_capability: Annotated[
        str,
        option(
            "capability",
            "Compute capability of each GPU: 8.9 means that or newer, and >=8,<10 is a range.",
            group="resources",
            nullable=True,
            jobs_may_set=True,
        ),
    ] = ""
    driver: Annotated[
        str,
        option(
            "version",
            "Version of the GPU driver: 550 means that or newer, and >=550,<570 is a range.",
            group="resources",
            nullable=True,
            jobs_may_set=True,
        ),
    ] = ""
    cuda: Annotated[
        str,
        option(
            "version",
            "Newest CUDA version that the driver supports, such as 12.4, or a range.",
            group="resources",
            nullable=True,
            jobs_may_set=True,
        ),
    ] = ""
    rocm: Annotated[
        str,
        option(
            "version",
            "Installed ROCm version, such as 6.2, or a range.",
            group="resources",
            nullable=True,
            jobs_may_set=True,
        ),
    ] = ""
    cpus_milli: Annotated[
        int, option("cpus", "CPUs per replica, such as 4 or 0.5.", group="resources", jobs_may_set=True)
    ] = 0
    memory_mib: Annotated[int, option("size", "Memory per replica.", group="resources", jobs_may_set=True)] = 0
    disk_mib: Annotated[
        int, option("size", "Disk space for the sandbox of each replica.", group="resources", jobs_may_set=True)
    ] = 0
    labels: Annotated[
        tuple[tuple[str, str], ...],
        option(
            "labels",
            f"Label that the node must have. At most {LABELS_MAX}, of {LABEL_CHARS_MAX} characters.",
            group="nodes",
            cli="label",
            jobs_may_set=True,
        ),
    ] = ()
    volumes: Annotated[
        tuple[str, ...],
        option(
            "volumes",
            "Name of a directory that the node must have. The job finds it in $GPULAYER_VOLUME_NAME. In a container, "
            "NAME:ro mounts it read-only.",
            group="files",
            cli="volume",
        ),
    ] = ()
    """Sorted, without duplicates. Each is NAME or NAME:ro."""
    image: Annotated[
        str | None,
        option(
            "image",
            "Run in a container of this image, with the node's podman or Docker. A command replaces its entry point.",
            group="container",
        ),
    ] = None
    memory_limit_mib: Annotated[
        int | None,
        option(
            "size",
            "Most memory that a replica may use. Above it, the kernel kills its largest process.",
            least=8,
            most=2**30,
            group="limits",
            default_text="no limit",
        ),
    ] = None
    cpu_limit_milli: Annotated[
        int | None,
        option(
            "cpus",
            "Most CPU time that a replica may use, in CPUs, such as 4 or 0.5.",
            group="limits",
            default_text="no limit",
        ),
    ] = None
    pids_limit: Annotated[
        int | None,
        option(
            "count",
            "Most processes and threads that a replica may have.",
            least=1,
            most=PIDS_MAX,
            group="limits",
            default_text="no limit",
        ),
    ] = None
    weights: Annotated[
        tuple[str, ...],
        option(
            "weights",
            "Files that are fetched to the node before a replica is placed there: "
            "hf://ORG/NAME[@REVISION][#PATTERN,…], hf://datasets/OWNER/NAME[@REVISION][/PATH] or job://JOB/PATH. "
            "The job finds the first in $GPULAYER_WEIGHTS.",
            cli_help="Files that are fetched to the node before a replica is placed there: "
            "hf://ORG/NAME[@REVISION][#PATTERN,…], hf://datasets/OWNER/NAME[@REVISION][/PATH], a local directory, "
            "or JOB:PATH, which waits for that job. The job finds the first in $GPULAYER_WEIGHTS.",
            group="files",
        ),
    ] = ()
    """Pinned in the log (model/trees/weights.py)."""
    software: Annotated[
        str | None,
        option(
            "text",
            "Software that the node must report, such as glibc>=2.34,compiler. `node status` lists what it has.",
            group="nodes",
            pattern=SOFTWARE_PATTERN,
            example="glibc>=2.34,compiler",
            jobs_may_set=True,
        ),
    ] = None
    exclusive: Annotated[
        bool,
        option(
            "flag",
            "Run nothing else on a batch job's nodes. It gets all GPUs there, so gpus is only the least number.",
            group="nodes",
            batch_only=True,
            updatable=False,
            jobs_may_set=True,
        ),
    ] = False
    user: str | None = None
    """Not an option. The owner of a job that was submitted with the role `user`, whose account it runs as."""
    is_from_shell: bool = False
    """Not an option. The job is from `gpulayer run`."""
    avoids_root: bool = False
    """Not an option. The role `submit` has chosen what the job runs, so it never runs as root (core/root_jobs.py)."""
    counts_memory_limit: bool = False
    """Not an option. Placement sets its memory limit aside (model/scheduling/memory_policy.py)."""

    @property
    def counted_limit_mib(self) -> int | None:
        """Its own memory limit or 0, if placement counts its limit."""
        return self.memory_limit_mib or 0 if self.counts_memory_limit else None

    @property
    def has_job_paths(self) -> bool:
        """Whether some of its weights are still to come from another job."""
        return any(reference.startswith("job://") for reference in self.weights)

    @property
    def may_join_notebook(self) -> bool:
        """Whether the daemon's own user has started it, as they could have without gpulayer."""
        return self.is_from_shell and self.user is None and not self.exclusive

    def __post_init__(self) -> None:
        validate_declared(self, _BOUNDED)
        self._validate_limits()
        if self.image is not None and not is_reference(self.image):
            hint = "use [REGISTRY/]NAME[:TAG][@DIGEST], with the name in lower case"
            raise InvalidOption(
                _OPTIONS["image"], ": {value!r:.80} is not an image reference", hint=hint, value=self.image
            )
        gpus = _OPTIONS["gpus_milli"]
        gpus_milli = self.gpus_milli
        if not 0 <= gpus_milli <= 1024 * MILLI or (gpus_milli > MILLI and gpus_milli % MILLI):
            problem = ": {value:g} is neither a share below 1 nor a whole number"
            raise InvalidOption(gpus, problem, hint="use a number such as 1, 2 or 0.5", value=gpus_milli / MILLI)
        if not gpus_milli and (which := next((each for each in _WHICH_GPUS if getattr(self, each)), None)):
            hint = "add {one}, or a share such as 0.5"
            raise InvalidOption(_OPTIONS[which], " selects GPUs, but gpus is 0", hint=hint, one=Setting(gpus, 1))
        for what, wanted in self.versions:
            if parse_range(wanted, what) != wanted:
                raise InvalidRequest(f"{what}: {wanted!r} is not in its stored form", hint="use parse_range()")
        if self.accelerator not in (None, "cpu") and not gpus_milli:
            problem = " {value} needs a GPU, but gpus is 0"
            one = Setting(gpus, 1)
            raise InvalidOption(_OPTIONS["accelerator"], problem, hint="add {one}", value=self.accelerator, one=one)
        if self.accelerator == "cpu" and gpus_milli:
            raise InvalidOption(_OPTIONS["accelerator"], " cpu cannot be combined with gpus", hint="remove one of them")
        if not 0 <= self.cpus_milli <= 100_000 * MILLI:
            problem = ": {value:g} is not between 0 and 100000"
            raise InvalidOption(
                _OPTIONS["cpus_milli"], problem, hint="use a number such as 4 or 0.5", value=self.cpus_milli / MILLI
            )

    def _validate_limits(self) -> None:
        cpus = self.cpu_limit_milli
        if cpus is not None and not CPU_LIMIT_MILLI_MIN <= cpus <= 100_000 * MILLI:
            problem = ": {value:g} is not between 0.01 and 100000"
            hint = "use a number such as 4 or 0.5"
            raise InvalidOption(_OPTIONS["cpu_limit_milli"], problem, hint=hint, value=cpus / MILLI)
        for limit, reserved in (("memory_limit_mib", "memory_mib"), ("cpu_limit_milli", "cpus_milli")):
            if (getattr(self, limit) or math.inf) < getattr(self, reserved):
                problem = " is below the reservation {other}"
                hint = "raise {field}, or lower {other}"
                raise InvalidOption(_OPTIONS[limit], problem, hint=hint, other=_OPTIONS[reserved])

    def without_gpus(self) -> Requirements:
        """Return these requirements with no GPU, and without the options that select one."""
        unset = {name: getattr(Requirements(), name) for name in _WHICH_GPUS}
        return replace(self, gpus_milli=0, accelerator="cpu" if self.accelerator == "cpu" else None, **unset)

    @property
    def may_get_gpus(self) -> bool:
        return self.gpus_milli > 0 or (self.exclusive and self.accelerator != "cpu")

    @property
    def selects_gpus(self) -> bool:
        """Whether it names a kind of GPU, and is therefore invalid without one."""
        return self.accelerator not in (None, "cpu") or any(getattr(self, name) for name in _WHICH_GPUS)

    @property
    def limits(self) -> list[str]:
        """The cgroup controllers that its limits need."""
        given = {"memory": self.memory_limit_mib, "cpu": self.cpu_limit_milli, "pids": self.pids_limit}
        return [name for name, value in given.items() if value is not None]

    @property
    def volume_names(self) -> list[str]:
        return [each.removesuffix(READ_ONLY) for each in self.volumes]

    @property
    def versions(self) -> list[tuple[str, str]]:
        """The requested version ranges, each with the name of its option."""
        return [(_OPTIONS[each].cli, getattr(self, each)) for each in _VERSIONS if getattr(self, each)]


_OPTIONS = {each.attribute: each for each in options_of(Requirements, "requirements")}
_VERSIONS = tuple(name for name, each in _OPTIONS.items() if each.kind in ("version", "capability"))
_WHICH_GPUS = ("gpu_models", "gpu_memory_mib", "vendor", *_VERSIONS)
_BOUNDED = tuple(each for each in _OPTIONS.values() if each.is_bounded)
