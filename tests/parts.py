"""Divide the full suite into parts, by what they need and so that none takes long. `.ci/run full PART` runs one."""

import pytest

SEARCH = "search"
# The first part with a matching prefix has the file. Only the first five get outside programs (.ci/programs.sh).
PARTS = {
    "platforms": ("platforms/", "fleet/", "kubernetes/", "laptops/", "integration/node/test_real_systemd.py"),
    "engines": ("serving/", "real_vllm/", "gateway/test_real_counts.py"),
    "programs": (
        "optional/slurm/",
        "optional/executor/test_executor.py",
        "containers/test_compile_cache.py",
        "gateway/test_beside_haproxy.py",
        "hosts/test_application.py",
        "hosts/test_batches.py",
        "hosts/test_real_protocols.py",
        "integration/checkpoints/test_checkpoint_faults.py",
        "integration/checkpoints/test_checkpointed_training.py",
        "integration/checkpoints/test_interrupted_training.py",
        "integration/jobs/test_batch.py",
        "integration/jobs/test_real_servers.py",
        "integration/jobs/test_relayed_connections.py",
        "integration/placement/test_groups.py",
        "integration/placement/test_pool.py",
        "integration/run/test_code_back.py",
        "integration/run/test_real_environments.py",
        "integration/run/test_real_frameworks.py",
        "integration/run/test_spared_files.py",
        "journeys/",
        "monitoring/",
        "probes/",
        "real_slurm/",
        "runtime/test_checkpoint_formats.py",
        "ui/test_accessibility.py",
        "ui/test_class.py",
        "ui/test_client_settings.py",
        "ui/test_notebook.py",
        "ui/test_notebook_tab.py",
        "ui/test_playground.py",
        "ui/test_web_apps.py",
    ),
    "starts": ("null_gpu/",),
    "containers": ("containers/",),
    "reboots": ("whole_host/",),
    "mutants": ("mutants/",),
    "simulations": ("sim/", "core/"),
    "year": ("hosts/test_bad_year.py", "virtual/"),
    "hosts": ("hosts/", "compat/", "against_releases/"),
    "daemons": ("integration/", "optional/", "against_shell/"),
    "cases": ("",),
}


def part_of(nodeid):
    return next(part for part, prefixes in PARTS.items() if nodeid.removeprefix("tests/").startswith(prefixes))


def is_in(part, nodeid, markers):
    if part == SEARCH:
        return not markers.isdisjoint({"randomized", "hypothesis"})
    # A randomized test of the gate runs again, at its full size.
    return part_of(nodeid) == part and not markers.isdisjoint({"full", "randomized"})


def pytest_addoption(parser):
    parser.addoption("--part", choices=[*PARTS, SEARCH], help="run one part of the full suite")


def pytest_ignore_collect(collection_path, config):
    """The import of another part's file takes time, and may report a skip for a program that this part lacks."""
    part = config.getoption("--part")
    if part in PARTS and collection_path.suffix == ".py":
        return part_of(str(collection_path.relative_to(config.rootpath))) != part or None
    return None


@pytest.hookimpl(trylast=True)  # hypothesis adds its marker in this hook too
def pytest_collection_modifyitems(config, items):
    if part := config.getoption("--part"):
        items[:] = [each for each in items if is_in(part, each.nodeid, {mark.name for mark in each.iter_markers()})]
