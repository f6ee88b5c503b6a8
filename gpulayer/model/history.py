"""What old logs and records still need. No other code names a release, or compares a level of an earlier release.

A node replays its log with today's `apply`, and that log may be from any release. An old entry must keep its effect, so
a rule that has changed asks a question here. For example, `apply` gives a new job a number only if
`history.numbers_jobs(state)`, because the jobs of release 0.3.0 got none. The answer follows from the state's feature
level, which only the log raises, so all voters agree. The migrations of core/cluster/nodes/feature_levels.py run then.

Outside `apply`, no code needs these questions: a cluster does no work until its level is `OLDEST_LIVE_LEVEL`.
"""

from collections.abc import Callable
from typing import Protocol

OLDEST_LIVE_LEVEL = 9
"""That of the previous release, which is the only one that this release works beside."""

FIRST_OPTIONS = (
    *("accelerator", "argv", "compute_capability", "cpus_milli", "cuda", "disk_mib", "driver", "env"),
    *("gpu_memory_mib", "gpu_models", "gpus_milli", "labels", "lost_after_seconds", "lost_after_silent_seconds"),
    *("max_restarts", "memory_mib", "name", "on_gpu_fault", "on_replica_end", "on_worker_loss", "port", "priority"),
    *("replicas", "restart", "retry_max_attempts", "rocm", "spread", "start_timeout_seconds", "stop_after_seconds"),
    *("stop_grace_seconds", "stop_signal", "timeout_seconds", "vendor", "volumes", "workdir"),
)
"""A request names these job options also at their default. Stored digests of models' plans depend on that."""


def release_of(level: int) -> str:
    """Return the first release that supports a level. Every minor release has added one."""
    return f"0.{level + 1}.0"


class _HasLevel(Protocol):
    @property
    def feature_level(self) -> int: ...


def _from_level(level: int) -> Callable[[_HasLevel], bool]:
    return lambda state: state.feature_level >= level


# --- release 0.2.0 ---

marks_exposed_keys = _from_level(1)
"""The removal of a node marks the gossip keys as exposed."""
moves_failing_replicas = _from_level(1)
"""A replica that fails to start moves to another node."""
passes_on_unproven_instances = _from_level(1)
"""The instances of a superseded update must still prove themselves."""
records_last_attempts = _from_level(1)
"""A moving replica records the attempt that it leaves."""

# --- release 0.3.0 ---

ends_failing_rollbacks = _from_level(2)
"""A rollback has no trial period, and its event says if it has ended early."""
gates_starts = _from_level(2)
"""A command waits until its files, and the other ranks of its gang, are ready."""
gives_each_batch_a_master_port = _from_level(2)
"""A batch job with GPUs gets a $MASTER_PORT of its own."""
gives_each_owner_its_names = _from_level(2)
"""Two owners can have live jobs with the same name."""
has_claims = _from_level(2)
"""A waiting replica can claim room, such as that of its previous instance."""
records_image_content = _from_level(2)
"""An image's pin includes the digest of its content."""
records_placement_times = _from_level(2)
"""An instance records when it was placed."""

# --- release 0.4.0 ---

announces_recoveries = _from_level(3)
"""An outbox remembers a trouble, so that it can announce the recovery."""
binds_routes = _from_level(3)
"""A route's target is bound to one owner's service."""
counts_all_freed_instances = _from_level(3)
"""The check of a quota counts every instance that a preemption stops."""
counts_tokens_by_owner = _from_level(3)
"""Tokens count against the owner's daily budget."""
has_reservations = _from_level(3)
"""A job keeps its reservation and its turn from one plan to the next."""
keeps_audience_in_rollbacks = _from_level(3)
"""An automatic rollback does not make a service public or shared again."""
keeps_checkpoints_of_tasks = _from_level(3)
"""A task that has not succeeded keeps its checkpoints for a resume."""
lists_gpus_among_limits = _from_level(3)
"""The event about an owner's limits includes the quota of GPUs."""
numbers_jobs = _from_level(3)
"""A new job gets a number."""
requeues_after_a_full_disk = _from_level(3)
"""A batch job that is stopped for filling a disk is requeued."""
shards_keys = _from_level(3)
"""Keys are sent apart from the catalog, so they have limits of their own."""

# --- release 0.5.0 ---

counts_outside_tokens = _from_level(4)
"""Tokens that are used at a URL count against the owner's monthly budget."""
keeps_results_while_there_is_room = _from_level(4)
"""The notice about results over the limit names no period."""
names_failed_self_tests = _from_level(4)
"""A notice about a GPU quotes its failed self-test."""
outlasts_outages = _from_level(4)
"""A new batch job waits for a host that is unreachable."""
records_declared_access = _from_level(4)
"""A service records which options of access a complete specification has set."""
records_interruptions = _from_level(4)
"""A job records what has interrupted it."""
records_resource_use = _from_level(4)
"""An ended job records its use of GPUs and memory."""
requeues_after_a_host_fault = _from_level(4)
"""A batch job is requeued after a shutdown of its host, or a fault of its GPU."""
rewinds_time = _from_level(4)
"""Cluster time records its jumps, and can be set back."""

# --- release 0.6.0 ---

awaits_files = _from_level(5)
"""A batch job whose files are on another node is marked as waiting for them."""
doubts_time_zones = _from_level(5)
"""A correction of the size of a time zone keeps the ends that were announced."""
extends_drains_of_yields = _from_level(5)
"""A replica that yields may finish long responses."""
keeps_the_attempt_with_work = _from_level(5)
"""When a lost host returns, the copy that has made progress stays, and not the newer one."""
knows_hosts_that_will_not_return = _from_level(5)
"""No job waits for an ephemeral host, and only a schedule's run stops waiting at its timeout."""
limits_saves = _from_level(5)
"""A new job with a checkpoint records how long a save may take."""
notifies_failed_self_tests = _from_level(5)
"""A GPU's failed self-test counts as a fault for notifications."""
pauses_updates_at_zero = _from_level(5)
"""An update of a service at zero waits for the next replica, and keeps the proven revision."""
records_files_set_aside = _from_level(5)
"""A job records the files that a start has set aside."""

# --- release 0.7.0 ---

closes_ports_by_access = _from_level(6)
"""A new revision records that its access decides whether its port is closed."""
counts_gpu_time = _from_level(6)
"""Jobs and owners count their GPU time, and budgets limit it."""
follows_callers = _from_level(6)
"""A request records its caller's activity, and a suspended owner's new job is held."""
keeps_extendable_keys = _from_level(6)
"""An expired key stays while an extension of its owner's access could bring it back."""
records_directories = _from_level(6)
"""A service's replica records the directory that has its files."""
records_left_files = _from_level(6)
"""A replica records the directories that it has left."""
records_missing_updates = _from_level(6)
"""A model records an update whose weights never arrived."""
records_overlaps = _from_level(6)
"""A job records when two of its attempts may have worked in one directory."""
records_used_revisions = _from_level(6)
"""A job with `--uses` records which revisions of its models have answered."""
stores_reported_results = _from_level(6)
"""A job stores the results that it reports."""

# --- release 0.8.0 ---

bounds_all_reported_results = _from_level(7)
"""The reported results of all jobs have a common limit."""
bounds_notebooks = _from_level(7)
"""Budgets and end dates apply to notebooks."""
bounds_stops_of_agents = _from_level(7)
"""The whole stop of an ended agent's job has one time limit."""
extends_agents = _from_level(7)
"""An agent's token can be extended, so its end is checked again as it is committed."""
holds_jobs_of_removed_people = _from_level(7)
"""The waiting jobs of a removed person are held."""
keeps_earlier_weights = _from_level(7)
"""A service retains its last revision with other weights."""
narrows_rollbacks = _from_level(7)
"""An automatic rollback keeps every restriction of access."""
protects_files_of_ended_services = _from_level(7)
"""The files of an ended stateful service are protected for some days."""
refunds_retries = _from_level(7)
"""A batch attempt that returns from a lost host gets back the retry that the loss has used."""
returns_after_failed_moves = _from_level(7)
"""A stateful replica returns to its old host if it fails to start on the new one."""
searches_after_restores = _from_level(7)
"""A restored cluster searches the nodes for directories that are newer than its backup."""
tells_agents_from_people = _from_level(7)
"""A person's own model comes before that of her agent."""
tries_other_directories = _from_level(7)
"""A service that keeps failing in its directory tries another one."""
warns_about_reruns = _from_level(7)
"""A rerun is warned if its inputs may have changed."""

# --- release 0.9.0 ---

asks_before_a_new_directory = _from_level(8)
"""A trial of a new directory first asks the node whether files would be lost."""
counts_losses = _from_level(8)
"""Losses of a host have a count of their own, which a replica's return lowers."""
delays_wider_access = _from_level(8)
"""An update lets in further callers only once it has succeeded."""
records_flapping = _from_level(8)
"""A node records when it was lost."""
tells_engines_from_other_commands = _from_level(8)
"""A rollback compares engines' own keys only if a revision may run an engine."""

# --- release 0.10.0 ---

closes_every_port = _from_level(9)
"""The port of every service that needs a key is closed."""
counts_memory_limits = _from_level(9)
"""Placement counts a new job's memory limit."""
has_kept_sizes = _from_level(9)
"""A service keeps a team's hosts only up to its earlier size, and the changes of teams are recorded."""
keeps_labels_of_keys = _from_level(9)
"""The ledger of tokens keeps the label of a revoked key."""
keeps_schedules_off_root = _from_level(9)
"""Only an admin's schedule runs jobs as root."""
lets_batch_jobs_use_services = _from_level(9)
"""A batch job's `--uses` may name a service, and not only a model."""
records_nodes_of_all_tasks = _from_level(9)
"""An array records the nodes of the tasks whose records it has dropped."""
records_taken_directories = _from_level(9)
"""An ended job records the resume that has taken its directory."""
