"""The code that decides who may do what, what is deleted, and which exit code results. sample.py mutates it."""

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
    Rule("api/routes/user_jobs.py", "api/routes/test_user_jobs.py"),
    Rule(
        "core/cluster/credentials.py",
        "core/cluster/test_credentials.py core/cluster/test_key_rotation.py core/cluster/test_tokens.py",
    ),
    Rule("core/cluster/people.py", "core/cluster/test_people.py"),
    Rule("core/gateway/key_access.py", "core/gateway/test_key_access.py"),
    Rule("core/id_claims.py", "core/test_id_claims.py"),
    Rule("core/job_rights.py", "core/test_job_rights.py"),
    Rule("core/membership/access_control.py", "core/membership/test_access_control.py"),
)
DELETION = (
    Rule("core/cluster/resumption.py", "core/cluster/test_resumption.py"),
    Rule("core/cluster/retention.py", "core/cluster/test_retention.py"),
    Rule("core/cluster/set_members.py", "core/cluster/test_set_members.py"),
    Rule("core/disk/budget.py", "core/disk"),
    Rule("core/disk/levels.py", "core/disk"),
    Rule("core/disk/results.py", "core/disk core/cluster/test_retention.py"),
    Rule(
        "core/leader/forgetting.py",
        "core/leader/test_forgetting.py core/cluster/test_retention.py core/cluster/test_registry.py",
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
    Rule("cli/follow.py", "cli/test_exit_codes.py", "exit_code_of"),
    Rule(
        "runners/slurm_job/srun.py",
        "cli/sbatch/test_steps.py::test_a_step_returns_the_highest_code_unless_the_first_failure_kills_the_others",
        "_take_exit",
    ),
)
RULES = (*ACCESS, *DELETION, *EXIT_CODES)
