"""Each row of the manual's list of automatic actions has a table test of what prevents the action."""

import ast
import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
# By file: a part of a row's first cell, and the beginning of its test's name.
TABLES = {
    "core/automatic/test_hosts.py": {
        "stays unreachable": "a_batch_is_given_up_only",
        "GPU fails": "only_a_lasting_fault",
        "new address": "a_new_address_stops_only",
        "lost for a year": "a_host_is_removed_only",
    },
    "core/automatic/test_files.py": {
        "fill the disk": "only_the_job_that_is_about_to_fill",
        "local run": "the_directory_of_a_local_run",
        "ended jobs": "the_oldest_of_too_many_jobs",
        "exceed 48 MiB": "only_a_large_ended_job_loses",
        "no longer listed": "only_the_log_of_an_unlisted_job",
        "exceeds 30 MiB": "a_log_loses_only",
    },
    "core/automatic/test_jobs.py": {
        "shim is killed": "a_run_ends_with_its_shim",
        "keeps failing": "a_service_moves_only",
        "cannot start in the directory": "a_service_leaves_an_inherited_directory_only",
        "GPUs of a served model": "a_model_yields_only",
        "on a CPU": "a_model_stays_on_the_cpu",
        "others wait for": "a_waiting_job_fails_only",
        "one replica": "only_a_final_failure",
        "idle shell": "a_shell_stops_only",
        "background processes": "leftovers_of_run_stop_only",
    },
    "core/cluster/services/test_left_files.py": {"earlier directories": "the_record_is_bounded_and_a_dropped_direc"},
    "core/disk/test_budget.py": {"nearly full": "no_more_goes", "retention period": "the_retention_period_begins"},
    "core/cluster/jobs/test_protection.py": {"30 days ago": "it_ends_only_after_30_days"},
    "core/cluster/nodes/test_outages.py": {"loses power": "only_a_batch_that_may_run_again"},
    "core/cluster/services/test_returned_copies.py": {
        "shuts down": "who_waits_for_a_reboot",
        "returns": "the_service_with_the_files_stays",
    },
    "core/cluster/jobs/test_awaited_files.py": {"files are arriving": "only_a_higher_priority_takes"},
    "core/replica/test_checkpoint_fate.py": {"verified successor": "a_sandbox_loses_its_checkpoint_only"},
    "core/replica/test_unfinished_saves.py": {"save was cut off": "the_last_file_decides"},
    "files/test_spare_weights.py": {"agent's job": "only_a_finished_trial"},
    "sim/test_notebook_bounds.py": {"end date passes": "a_notebook_is_parked_only"},
    "sim/test_used_models.py": {"need room": "an_owners_idle_model_stops_only"},
}


def tables_in_the_gate(file):
    for function in ast.parse((TESTS / file).read_text()).body:
        markers = " ".join(map(ast.unparse, getattr(function, "decorator_list", ())))
        if "parametrize" in markers and "mark.full" not in markers:
            yield function.name


def test_every_automatic_action_has_a_table_in_the_gate():
    page = (TESTS.parent / "docs/reference/automatic-actions.md").read_text()
    _header, _rule, *untested = re.findall(r"^\| ([^|]+)", page, re.MULTILINE)
    for file, tests in TABLES.items():
        tables = list(tables_in_the_gate(file))
        for cause, test in tests.items():
            assert any(name.startswith(f"test_{test}") for name in tables), test
            untested = [row for row in untested if cause not in row]
    assert untested == []
