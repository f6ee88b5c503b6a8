"""The destinations of notifications, and what waits for delivery to each."""

from collections.abc import Mapping
from typing import Literal, TypeAlias

from msgspec import Struct

Format: TypeAlias = Literal["json", "slack"]

DESTINATIONS_MAX = 32
# For each destination. Further events of a kind are only counted, so that a storm hides no event of another kind.
PER_KIND_MAX = 20
TEXT_MAX = 500
# For each destination. The oldest trouble is forgotten first, and then has no recovery.
TROUBLES_MAX = 256
OUTPUT_LINES_MAX = 10
OUTPUT_CHARS_MAX = 200
TROUBLE = (
    *("job.failed", "job.crash_looping", "job.rolled_back", "schedule.skipped"),
    *("node.lost", "gpu.failed", "key.budget_spent", "backup.failed"),
)
# A stored destination has TROUBLE as its default, which a release cannot change. The default also includes these.
LATER_TROUBLE = (
    "results.removed",
    "results.over_limit",
    "job.waiting_long",
    "job.in_the_way",
    "job.unreachable",
    "job.silent",
    "job.model_displaced",
    "job.files_left",
    "job.stalled",
    "node.disk_low",
    "node.cannot_free_space",
    "person.ending",
    "gpu_hours.low",
    "gpu_hours.spent",
)
KINDS = (*TROUBLE, "job.succeeded", "job.cancelled", *LATER_TROUBLE, "results.expired", "job.interrupted")
TEST = "notification.test"
# A job that is held at its start gives no result either, so this goes wherever job.failed goes.
NEEDS_RELEASE = "job.needs_release"
# This takes the place of a rollback that could do harm, so it goes wherever job.rolled_back goes.
UNSTABLE = "job.unstable"


class Destination(Struct, frozen=True, kw_only=True):
    name: str
    format: Format = "json"
    webhook: str = ""
    webhook_secret: str = ""
    """Instead of `webhook`: the secret that holds the URL."""
    signing_secret: str = ""
    owner: str = ""
    """Whose secrets these are."""
    events: tuple[str, ...] = TROUBLE
    """The kinds that it gets from the whole cluster. It also gets all events of the jobs that name it."""

    def wants(self, kind: str) -> bool:
        kind = {NEEDS_RELEASE: "job.failed", UNSTABLE: "job.rolled_back"}.get(kind, kind)
        return kind in self.events or (self.events == TROUBLE and kind in LATER_TROUBLE)

    @property
    def secrets(self) -> list[str]:
        return [each for each in (self.webhook_secret, self.signing_secret) if each]


class Notice(Struct, frozen=True, kw_only=True):
    id: str
    at_utc: float
    kind: str
    text: str
    job_id: str = ""
    job: str = ""
    owner: str = ""
    node: str = ""


class Details(Struct, frozen=True, kw_only=True):
    """What the leader adds to a notice when it delivers it. Never stored."""

    url: str = ""
    output: tuple[str, ...] = ()
    hint: str = ""
    """The next step for the error in `output`."""


class Trouble(Struct, frozen=True, kw_only=True):
    """A problem that can end (core/cluster/monitoring/troubles.py)."""

    kind: str
    """That of the notice which reported it."""
    subject: str = ""
    """The id of the job, node or GPU, or the key of the schedule."""


class Outbox(Struct, frozen=True, kw_only=True):
    notices: tuple[Notice, ...] = ()
    omitted: Mapping[str, int] = {}
    """By kind: how many events found no room."""
    deliveries: int = 0
    delivered_at_utc: float = 0.0
    troubles: tuple[Trouble, ...] = ()
    """Those whose notices have entered this outbox, and whose recoveries have not. Oldest first."""
