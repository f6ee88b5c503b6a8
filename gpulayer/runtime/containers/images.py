"""Provide images on this node, report the engine's state, and remove the containers that no run owns.

The *engine* is podman or Docker. A *reference* such as `vllm:latest` can change its content, so the first node to run a
revision calls `resolve`, and gets a *pin*: the identity of that content. Other nodes call `provide` with the pin, so
all replicas run the same image. Both pull the image if necessary, and process/start/image.py calls both.

`run` polls the engine for `state`, which the node publishes. It also removes *strays*: this node's containers that no
run or session owns, as after their shim was killed.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.replica.engine_output import PullProgress, pull_failure
from gpulayer.model.jobs.image import Containers, ImagePin, WantedImage, image_key, is_reference, repository_of
from gpulayer.model.reasons.containers import ENGINE_FAILED, IMAGE_UNAVAILABLE, PULL_FAILED
from gpulayer.model.reasons.files import DISK_FULL
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.containers.choice import should_work, working_client
from gpulayer.runtime.containers.client import EngineClient, EngineFailed, LocalImage, find_engine
from gpulayer.runtime.containers.commands import Engine
from gpulayer.runtime.containers.gpu_access import gpu_problems
from gpulayer.runtime.containers.secret_files import SecretFiles
from gpulayer.runtime.containers.settings import EngineSettings
from gpulayer.runtime.host.detect import ARCH
from gpulayer.runtime.ticks import next_tick_at

log = structlog.get_logger()

POLL_SECONDS = 60.0
# While the engine fails, or a container remains to be removed.
UNSETTLED_POLL_SECONDS = 5.0
# Bounds the rate of polls that runs and pulls ask for.
PAUSE_SECONDS = 2.0
PROGRESS_SECONDS = 1.0
PULLS_AT_ONCE = 4
# They are part of the node's record and of its entry in the log. An image has up to three.
IMAGE_KEYS_MAX = 192
PINS_MAX = 64
# A host of one of these cannot run the images of another.
_ARCHITECTURES = frozenset(("amd64", "arm64", "ppc64le", "riscv64", "s390x"))


class NoImage(Exception):
    def __init__(self, reason: Reason) -> None:
        super().__init__(reason.text)
        self.reason = reason


@dataclass(slots=True)
class _Pull:
    """One pull, shared by all that wait for it. It is cancelled when none is left."""

    done: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    progress: PullProgress = field(default_factory=PullProgress)
    waiting: int = 0
    error: str | None = None


async def _no_gpus() -> Sequence[str]:
    return ()


class Images:
    """`changed` is called after `state` has changed."""

    def __init__(
        self,
        settings: EngineSettings,
        environ: Mapping[str, str],
        *,
        owner: str,
        node_name: str,
        changed: Callable[[], None] = lambda: None,
        nvidia_uuids: Callable[[], Awaitable[Sequence[str]]] = _no_gpus,
    ) -> None:
        self.state: Containers | None = None
        self._gpu_verdict: tuple[frozenset[str], bool] | None = None
        """The NVIDIA GPUs of the last poll at which the engine worked, and whether containers can use them."""
        self.was_polled = trio.Event()
        self.is_in_use: Callable[[str], bool] | None = None
        """Whether a run owns the container with a name. Nothing is removed until this is set."""
        self.secret_files = SecretFiles(owner)
        self._settings = settings
        self._environ = environ
        self._owner = owner
        self._node_name = node_name
        self._changed = changed
        self._client: EngineClient | None = None
        self._nvidia_uuids = nvidia_uuids
        self._choosing = trio.Lock()
        self._has_chosen = False
        self._find_engine()
        self._pulls: dict[str, _Pull] = {}
        self._pull_slots = trio.CapacityLimiter(PULLS_AT_ONCE)
        self._local_ids: dict[str, str] = {}
        """The local id of each recently used pin, oldest first. Engines may compute different ids."""
        self._poll_due = trio.Event()
        self._may_have_strays = True
        self._nursery: trio.Nursery | None = None

    @property
    def engine(self) -> Engine | None:
        return None if self._client is None else self._client.engine

    @property
    def start_seconds(self) -> float:
        """How long the engine may take to start a container."""
        assert self._client is not None
        return 2 * self._client.timeout_seconds

    def _find_engine(self) -> None:
        if self._client is None and (engine := find_engine(self._settings, self._environ, self._owner)) is not None:
            self._client = EngineClient(engine, self._settings.timeout_seconds)

    async def _chosen_client(self) -> EngineClient | None:
        """Return the client, after choosing once between two installed engines."""
        async with self._choosing:
            if self._client is not None and not self._has_chosen:
                self._client = await working_client(self._client, self._settings, self._environ, self._nvidia_uuids)
                self._has_chosen = True
        return self._client

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            while self._settings.engine != "off":
                self._poll_due = trio.Event()
                self._find_engine()
                if (client := await self._chosen_client()) is not None:
                    self.remove_unused_secrets()
                    await self._poll(client)
                self.was_polled.set()
                await trio.sleep(PAUSE_SECONDS)
                is_unsettled = self._may_have_strays and self._client is not None
                with trio.move_on_at(next_tick_at(UNSETTLED_POLL_SECONDS if is_unsettled else POLL_SECONDS)):
                    await self._poll_due.wait()
            self.was_polled.set()

    async def volume_error(self) -> str:
        """Return why a container under a job's account cannot have volumes, or "" if it can."""
        try:
            if self._client is None or await self._client.keeps_group_ids():
                return ""
        except EngineFailed as error:
            return str(error)
        return "the engine needs crun, or runc 1.3 or newer, to keep an image from choosing its own groups"

    def remove_unused_secrets(self) -> None:
        if self.is_in_use is not None:
            self.secret_files.remove_unused(self.is_in_use)

    def remove_strays_soon(self) -> None:
        """Note that a container may be left, because its engine's client did not end normally."""
        self._may_have_strays = True
        self._poll_due.set()

    async def _poll(self, client: EngineClient) -> None:
        state = Containers(engine=client.engine.kind, version=self.state.version if self.state else "")
        verdict = self._gpu_verdict
        try:
            rows = await client.images()
            present = {row[0] for row in rows}
            pinned = (pin for pin, local in reversed(self._local_ids.items()) if local in present)
            keys = dict.fromkeys(map(image_key, chain(pinned, *rows)))
            version = state.version if self.state is not None and not self.state.error else await client.version()
            state = replace(state, version=version, images=tuple(sorted(islice(keys, IMAGE_KEYS_MAX))))
            verdict = await self._check_gpus(client, version)
        except EngineFailed as error:
            state = replace(state, error=str(error))
            self._may_have_strays = True
        if (state, verdict) != (self.state, self._gpu_verdict):
            if state.error:
                has_worked = bool(state.version)
                report = log.warning if has_worked or should_work(self._settings) else log.info
                report("engine.unusable", engine=client.engine.path, reason=state.error)
            self.state = state
            self._gpu_verdict = verdict
            self._changed()
        self.was_polled.set()
        # A container whose start was aborted may appear much later, so a node that runs containers keeps checking.
        if (self._may_have_strays or self._local_ids) and not state.error and self.is_in_use is not None:
            await self._remove_strays(client, self.is_in_use)

    async def _check_gpus(self, client: EngineClient, version: str) -> tuple[frozenset[str], bool]:
        if not (uuids := await self._nvidia_uuids()):
            return frozenset(), True  # declared GPUs are not passed, so nothing can be missing
        await client.detect_features()
        problems = await trio.to_thread.run_sync(lambda: list(gpu_problems(client.engine, version, uuids)))
        return frozenset(uuids), not problems

    def can_pass(self, nvidia_uuids: Sequence[str]) -> bool:
        """Return whether containers are known to get these GPUs. A slow driver lists them late, which starts a poll."""
        if self._gpu_verdict is None:
            return False
        checked, passes = self._gpu_verdict
        if not checked.issuperset(nvidia_uuids):
            self._poll_due.set()
            return False
        return passes

    async def _remove_strays(self, client: EngineClient, is_in_use: Callable[[str], bool]) -> None:
        self._may_have_strays = False
        try:
            names = await client.own_containers()
        except EngineFailed:
            names = []
            self._may_have_strays = True
        for name in names:
            if is_in_use(name):
                continue
            try:
                await client.remove(name)
                log.info("container.removed", name=name)
            except EngineFailed as error:  # podman fails once for a container whose monitor was killed
                self._may_have_strays = True
                log.warning("container.not_removed", name=name, reason=str(error))

    async def resolve(self, image: WantedImage, report: Callable[[str], None]) -> tuple[ImagePin, LocalImage, str]:
        """Return what a reference names now, and a warning. `report` gets the progress of a pull. Raises NoImage."""
        reference = image.reference
        warning = ""
        found = await self._inspect(reference)
        # An update asks the registry, because a moved tag is its likely cause.
        may_be_stale = "@" not in reference and (image.pull == "always" or image.revision > 1)
        if found is None or (may_be_stale and not _is_local(reference)):
            try:
                found = await self._pull_and_inspect(reference, reference, report)
            except NoImage as error:
                if found is None or image.pull == "always" or error.reason.code == DISK_FULL.code:
                    raise
                warning = f"using the node's copy of the image: {error.reason.text}"
        digest = reference if "@" in reference else await self._portable_digest(reference, found)
        pin = ImagePin(id=found.id, digest="" if _is_local(digest) else digest, content=found.content)
        return pin, self._remember(reference, pin, found), warning

    async def _portable_digest(self, reference: str, image: LocalImage) -> str:
        """Return the image's digest in the reference's repository: that of its index, which serves any architecture."""
        name = repository_of(reference)
        own = [each for each in image.digests if f"/{repository_of(each)}".endswith(f"/{name}") and is_reference(each)]
        if len(own) > 1 and self._client is not None and not _is_local(own[0]):
            for each in own[:2]:
                if await self._client.is_index(each):
                    return each
        return own[0] if own else ""

    async def provide(self, reference: str, pin: ImagePin, report: Callable[[str], None]) -> LocalImage:
        """Return the image with exactly the pinned content. Raises NoImage."""
        for name in filter(None, (self._local_ids.get(pin.id, pin.id), pin.digest)):
            if (found := await self._inspect(name)) is not None:
                return self._remember(reference, pin, found)
        if pin.content and (found := await self._inspect(reference)) is not None and found.content == pin.content:
            return self._remember(reference, pin, found)
        if pin.digest:
            try:
                return self._remember(reference, pin, await self._pull_and_inspect(pin.digest, reference, report))
            except NoImage as error:
                if error.reason.code != IMAGE_UNAVAILABLE.code or pin.digest == reference:
                    raise
        # podman gives an image that it has built another digest than the registry does.
        if (
            found := await self._pull_and_inspect(reference, reference, report)
        ).id == pin.id or found.content == pin.content:
            return self._remember(reference, pin, found)
        text = f"{reference} has changed, and {self._node_name} cannot pull {pin}, which the other replicas run"
        raise NoImage(IMAGE_UNAVAILABLE.reason(text, hint="`gpulayer job update JOB --renew` follows the tag"))

    def _remember(self, reference: str, pin: ImagePin, image: LocalImage) -> LocalImage:
        """Accept an image for a pin. Raises NoImage if it is for another architecture, which engines only warn of."""
        if image.arch != ARCH and {image.arch, ARCH} <= _ARCHITECTURES:
            text = f"{reference} is built for {image.arch}, but {self._node_name} is {ARCH}"
            hint = f"add --label arch={image.arch}, or use an image that has both architectures"
            raise NoImage(PULL_FAILED.reason(text, hint=hint))
        self._local_ids.pop(pin.id, None)
        self._local_ids = dict([*self._local_ids.items(), (pin.id, image.id)][-PINS_MAX:])
        if self.state is None or image_key(pin.id) not in self.state.images:
            self._poll_due.set()
        return image

    async def _inspect(self, name: str) -> LocalImage | None:
        try:
            if (client := await self._chosen_client()) is None:
                raise EngineFailed("none is installed or enabled")
            await client.detect_features()
            return await client.inspect(name)
        except EngineFailed as error:
            self._poll_due.set()
            text = f"the container engine on {self._node_name} failed: {error}"
            raise NoImage(ENGINE_FAILED.reason(text)) from None

    async def _pull_and_inspect(self, name: str, shown: str, report: Callable[[str], None]) -> LocalImage:
        assert self._nursery is not None
        if _is_local(name):
            hint = "build or load the image on the node, or push it to a registry"
            raise NoImage(IMAGE_UNAVAILABLE.reason(f"{self._node_name} has no image {shown}", hint=hint))
        if (pull := self._pulls.get(name)) is None or pull.scope.cancel_called:
            pull = self._pulls[name] = _Pull()
            self._nursery.start_soon(self._pull, name, pull)
        pull.waiting += 1
        try:
            while not pull.done.is_set():
                report(f"pulling {shown} on {self._node_name}: {pull.progress}")
                with trio.move_on_after(PROGRESS_SECONDS):
                    await pull.done.wait()
        finally:
            pull.waiting -= 1
            if not pull.waiting:
                pull.scope.cancel()
        if pull.error is None and (found := await self._inspect(name)) is not None:
            return found
        raise NoImage(pull_failure(shown, self._node_name, pull.error or "the image was removed right after the pull"))

    async def _pull(self, name: str, pull: _Pull) -> None:
        assert self._client is not None
        with pull.scope:
            try:
                async with self._pull_slots:
                    await self._client.pull(name, pull.progress)
            except EngineFailed as error:
                pull.error = str(error)
        if self._pulls.get(name) is pull:
            del self._pulls[name]
        pull.done.set()


def _is_local(reference: str) -> bool:
    """Return whether the reference has the prefix that podman gives to the images that it builds."""
    return reference.startswith("localhost/")
