"""The code that decides on access, deletion, exit codes, healing and models. sample.py mutates it."""

from typing import NamedTuple


class Rule(NamedTuple):
    file: str
    """Relative to gpulayer/."""
    tests: str
    """Its tests in the gate, relative to tests/, the quickest first."""
    functions: str = ""
    """If only these functions of the file are such rules."""


ACCESS = (
    Rule("api/http/access.py", "api/http/test_access.py"),
    Rule("api/http/caller.py", "api/http/test_access.py"),
    Rule("api/access/user_jobs.py", "api/access/test_user_jobs.py"),
    Rule(
        "core/cluster/access/credentials.py",
        "core/cluster/access/test_credentials.py core/cluster/nodes/test_key_rotation.py "
        "core/cluster/access/test_tokens.py",
    ),
    Rule("core/cluster/access/people.py", "core/cluster/access/test_people.py"),
    Rule("core/gateway/key_access.py", "core/gateway/test_key_access.py"),
    Rule("core/id_claims.py", "core/test_id_claims.py"),
    Rule("core/job_rights.py", "core/test_job_rights.py"),
    Rule("core/membership/access_control.py", "core/membership/test_access_control.py"),
)
DELETION = (
    Rule("core/cluster/checkpoints/resumption.py", "core/cluster/checkpoints/test_resumption.py"),
    Rule("core/cluster/jobs/retention.py", "core/cluster/jobs/test_retention.py"),
    Rule("core/cluster/description/set_members.py", "core/cluster/description/test_set_members.py"),
    Rule("core/disk/budget.py", "core/disk"),
    Rule("core/cluster/services/directories.py", "core/cluster/services/test_directories.py"),
    Rule("runtime/storage/bundle_merge.py", "runtime/storage/test_bundle_merge.py"),
    Rule("core/cluster/services/left_files.py", "core/cluster/services/test_left_files.py"),
    Rule("core/disk/left_sandboxes.py", "core/cluster/services/test_left_files.py"),
    Rule("core/leader/services/left_files.py", "core/cluster/services/test_left_files.py"),
    Rule("core/leader/monitoring/low_disks.py", "core/leader/monitoring/test_low_disks.py"),
    Rule("core/disk/needs.py", "core/cluster/services/test_left_files.py core/views/test_needed_files.py"),
    Rule("core/views/shared_files.py", "core/views/test_needed_files.py"),
    Rule("core/views/standings.py", "core/disk core/cluster/services/test_left_files.py"),
    Rule("core/disk/levels.py", "core/disk"),
    Rule(
        "core/disk/results.py", "core/disk core/cluster/jobs/test_retention.py core/cluster/services/test_left_files.py"
    ),
    Rule(
        "core/leader/jobs/forgetting.py",
        "core/leader/jobs/test_forgetting.py core/cluster/jobs/test_retention.py core/cluster/nodes/test_registry.py",
    ),
    Rule("core/replica/checkpoint_fate.py", "core/replica/test_checkpoint_fate.py"),
    Rule("core/replica/unfinished_saves.py", "core/replica/test_unfinished_saves.py"),
    Rule("core/weights/eviction.py", "core/disk"),
    Rule("runners/slurm_job/scancel.py", "runners/test_scancel.py"),
    Rule("wire/api/model_updates.py", "wire/api/test_model_updates.py", "commit_to_keep"),
)
EXIT_CODES = (
    Rule("cli/argv.py", "cli/test_exit_codes.py", "is_attached_batch"),
    Rule("cli/errors.py", "cli/test_exit_codes.py", "guarded _report"),
    Rule("cli/jobs/follow.py", "cli/test_exit_codes.py", "exit_code_of"),
    Rule(
        "runners/slurm_job/srun.py",
        "cli/sbatch/test_steps.py::test_a_step_returns_the_highest_code_unless_the_first_failure_kills_the_others",
        "_take_exit",
    ),
)
HEALING_AND_MODELS = (
    Rule("core/agent/notebooks.py", "core/agent/test_notebooks.py core/agent/test_gpu_health.py"),
    Rule("core/agent/shared_memory.py", "core/agent/test_shared_memory.py"),
    Rule(
        "core/cluster/monitoring/changes.py",
        "core/cluster/monitoring/test_changes.py core/cluster/nodes/test_registry.py "
        "core/cluster/services/test_zero_replicas.py "
        "core/cluster/gateway/test_route_bindings.py core/cluster/access/test_people.py",
    ),
    Rule(
        "core/cluster/nodes/clock.py",
        "core/cluster/nodes/test_clock.py core/cluster/nodes/test_rewinds.py core/cluster/nodes/test_registry.py",
    ),
    Rule(
        "core/cluster/nodes/host_stops.py",
        "core/cluster/nodes/test_outages.py core/cluster/nodes/test_host_stops.py core/cluster/jobs/test_full_disks.py "
        "core/cluster/test_apply.py core/cluster/jobs/test_relocation.py",
    ),
    Rule(
        "core/cluster/jobs/interruptions.py",
        "core/cluster/nodes/test_host_stops.py core/cluster/monitoring/test_notifications.py "
        "core/cluster/nodes/test_registry.py",
    ),
    Rule(
        "core/cluster/weights/job_weights.py",
        "core/cluster/weights/test_job_weights.py core/cluster/gateway/test_exposure.py",
    ),
    Rule(
        "core/cluster/serving/model_access.py",
        "core/cluster/serving/test_model_access.py core/cluster/weights/test_job_weights.py "
        "core/cluster/access/test_people.py "
        "core/cluster/access/test_tokens.py core/gateway/test_catalog.py sim/test_used_models.py",
    ),
    Rule("core/cluster/jobs/origins.py", "core/placement/test_origins.py"),
    Rule(
        "core/cluster/nodes/outages.py",
        "core/cluster/nodes/test_outages.py core/cluster/nodes/test_absent_instances.py "
        "core/cluster/services/test_returned_copies.py "
        "core/cluster/nodes/test_lost_nodes.py",
    ),
    Rule(
        "core/cluster/services/returned_copies.py",
        "core/cluster/services/test_returned_copies.py core/cluster/nodes/test_absent_instances.py "
        "core/leader/jobs/test_duplicate_replicas.py",
    ),
    Rule(
        "core/cluster/jobs/rival_attempts.py",
        "core/cluster/services/test_returned_copies.py core/cluster/nodes/test_absent_instances.py",
    ),
    Rule(
        "core/cluster/checkpoints/save_limits.py",
        "core/placement/test_save_time.py core/cluster/checkpoints/test_save_limits.py",
    ),
    Rule(
        "core/cluster/jobs/shared_directory.py",
        "core/cluster/jobs/test_shared_directory.py core/leader/nodes/test_node_loss.py",
    ),
    Rule(
        "core/cluster/nodes/shutdowns.py",
        "core/cluster/services/test_returned_copies.py core/cluster/nodes/test_host_stops.py "
        "core/leader/nodes/test_shutdown_notes.py "
        "core/leader/nodes/test_node_loss.py",
    ),
    Rule(
        "core/cluster/serving/stand_ins.py",
        "core/leader/serving/test_stand_ins.py core/automatic/test_jobs.py sim/test_stand_ins.py",
    ),
    Rule(
        "core/cluster/serving/used_models.py",
        "core/leader/serving/test_used_models.py core/cluster/weights/test_job_weights.py sim/test_used_models.py",
    ),
    Rule("core/consensus/shared_entry.py", "core/consensus/test_shared_entry.py"),
    Rule("core/diagnosis/backups.py", "core/views/test_current_problems.py"),
    Rule("core/diagnosis/comparison.py", "core/diagnosis/test_comparison.py"),
    Rule("core/diagnosis/outage.py", "core/diagnosis/test_outage.py"),
    Rule("core/disk/arrivals.py", "core/disk/test_order.py"),
    Rule("core/disk/pruning.py", "core/views/test_needed_files.py"),
    Rule(
        "core/gateway/gpu_holders.py", "core/gateway/test_gpu_holders.py sim/test_stand_ins.py sim/test_model_room.py"
    ),
    Rule("core/gateway/job_keys.py", "core/cluster/serving/test_model_access.py"),
    Rule("core/gateway/provider_errors.py", "core/gateway/test_provider_errors.py"),
    Rule("core/gateway/recent_requests.py", "core/gateway/test_recent_requests.py"),
    Rule("core/gateway/removed_keys.py", "core/gateway/test_recent_requests.py"),
    Rule("core/gateway/tunnels.py", "core/gateway/test_closed_replicas.py"),
    Rule("core/gateway/web_origins.py", "core/gateway/test_web_origins.py"),
    Rule("core/gossip/task_budget.py", "core/gossip/test_task_budget.py sim/test_task_budget.py"),
    Rule(
        "core/leader/serving/model_sets.py",
        "core/leader/serving/test_model_sets.py core/cluster/serving/test_model_access.py "
        "core/leader/serving/test_used_models.py "
        "sim/test_used_models.py",
    ),
    Rule("core/leader/jobs/prefetch.py", "core/leader/jobs/test_prefetch.py core/cluster/jobs/test_awaited_files.py"),
    Rule("core/leader/nodes/shutdown_notes.py", "core/leader/nodes/test_shutdown_notes.py sim/test_model_room.py"),
    Rule(
        "core/leader/serving/stand_ins.py",
        "core/leader/serving/test_stand_ins.py core/automatic/test_jobs.py core/leader/test_leader.py "
        "core/leader/scheduling/test_plan_check.py sim/test_stand_ins.py",
    ),
    Rule(
        "core/leader/monitoring/standstills.py", "core/views/test_current_problems.py core/views/test_problem_cases.py"
    ),
    Rule(
        "core/leader/serving/used_models.py",
        "core/leader/serving/test_used_models.py core/cluster/serving/test_model_access.py core/leader/test_leader.py "
        "core/leader/scheduling/test_plan_check.py core/cluster/jobs/test_relocation.py sim/test_used_models.py",
    ),
    Rule(
        "core/placement/durations.py",
        "core/placement/test_durations.py core/cluster/jobs/test_relocation.py core/placement/test_preemption.py "
        "core/placement/test_origins.py sim/test_reservations.py",
    ),
    Rule("core/placement/equivalence.py", "core/placement/test_equivalence.py"),
    Rule("core/placement/gpu_models.py", "core/placement/test_gpu_models.py"),
    Rule(
        "core/placement/model_rooms.py",
        "core/placement/test_model_rooms.py core/automatic/test_jobs.py core/cluster/serving/test_model_access.py "
        "sim/test_model_room.py sim/test_stand_ins.py sim/test_pool.py sim/test_reservations.py",
    ),
    Rule(
        "core/placement/side_by_side.py", "core/placement/test_side_by_side.py core/leader/serving/test_used_models.py"
    ),
    Rule(
        "core/serving/backends.py",
        "core/serving/test_first_start.py core/serving/test_releases_and_versions.py core/serving/test_builds.py",
    ),
    Rule("core/serving/cpu_builds.py", "core/serving/test_first_start.py"),
    Rule(
        "core/serving/llama_releases.py", "core/serving/test_releases_and_versions.py runtime/weights/test_releases.py"
    ),
    Rule("core/serving/on_cpu.py", "core/serving/test_on_cpu.py"),
    Rule("core/serving/probe.py", "core/serving/test_first_start.py"),
    Rule("core/views/event_access.py", "core/cluster/monitoring/test_changes.py"),
    Rule(
        "core/views/needed_files.py",
        "core/views/test_needed_files.py core/cluster/services/test_left_files.py "
        "core/automatic/test_files.py core/leader/test_leader.py",
    ),
    Rule("core/views/open_replicas.py", "core/gateway/test_closed_replicas.py"),
    Rule("core/views/problems.py", "core/views/test_current_problems.py core/views/test_problem_cases.py"),
    Rule("core/weights/job_sources.py", "core/cluster/weights/test_job_weights.py core/weights/test_job_sources.py"),
    Rule("core/weights/last_copies.py", "core/disk/test_order.py core/weights/test_last_copies.py"),
    Rule("model/access/closed_services.py", "core/gateway/test_closed_replicas.py"),
    Rule("model/jobs/save_time.py", "core/placement/test_save_time.py core/cluster/checkpoints/test_resumption.py"),
    Rule("model/jobs/shell_variables.py", "model/test_shell_variables.py"),
    Rule("model/serving/fallback.py", "core/serving/test_first_start.py"),
    Rule("model/serving/stand_in.py", "core/leader/serving/test_stand_ins.py sim/test_stand_ins.py"),
)
RULES = (*ACCESS, *DELETION, *EXIT_CODES, *HEALING_AND_MODELS)
