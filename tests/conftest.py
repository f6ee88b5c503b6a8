"""Settings for all tests: hypothesis profile, daemon timing, scheduling and the summary of a run."""

import gc
import os
import signal
from collections.abc import Iterator, Sequence

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from xdist.remote import Producer
from xdist.workermanage import WorkerController

from gpulayer.runtime import timing
from tests import authorities, host_devices, parts, scheduling, suite
from tests.forking.plugin import Forking

# No deadline: an example's duration depends on the machine. No example database: a run must not depend on earlier runs.
settings.register_profile(
    "gpulayer",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    database=None,
    derandomize=suite.SEED == suite.FIXED_SEED,
    print_blob=True,
)
settings.load_profile("gpulayer")

# Under `&` or nohup these signals are ignored, and child processes would inherit that, so no Ctrl-C test would end.
# An empty handler has the same effect here and is not inherited.
for _number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
    if signal.getsignal(_number) == signal.SIG_IGN:
        signal.signal(_number, lambda *_: None)
# They would inherit blocked signals too, such as SIGWINCH under `perf record`.
if hasattr(signal, "pthread_sigmask"):
    signal.pthread_sigmask(signal.SIG_SETMASK, ())

# The simulators create millions of objects, and few cycles.
gc.set_threshold(100_000, 20, 20)

# The machine's own container engine is left alone. tests/containers sets up a private one.
os.environ["GPULAYER_CONTAINER_ENGINE"] = "off"
# No daemon downloads llama.cpp from GitHub or conda-forge.
os.environ["LLAMA_CPP_MIRROR"] = "http://127.0.0.1:1"
os.environ["CONDA_CHANNEL_ALIAS"] = "http://127.0.0.1:1"
# The hub's client overflows on a timeout of weeks, as some CI hosts set, and every real model's test would be skipped.
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT") or 0) > 3600:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "3600"
host_devices.hide()

LEFT_TO_FULL = pytest.StashKey[int]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--real-starts", action="store_true", help="fork no daemon or command from a preloaded process")


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("--real-starts"):
        config.pluginmanager.register(Forking())


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """The modules and the collected tests stay until the end, so the garbage collector need never look at them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_finish() -> None:
    """Keep the literals that hypothesis has found in the imported modules, and let it look for no more.

    It draws them as examples, which would otherwise depend on the tests that a worker happens to have run before.
    """
    assert providers._get_local_constants, "hypothesis has renamed this function"
    providers._get_local_constants = lambda: providers._local_constants


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Select the timing and the CAs for the daemons that this test and its fixtures start."""
    is_production = item.get_closest_marker("production_timing") is not None
    os.environ[timing.VARIABLE] = timing.PRODUCTION if is_production else timing.STABLE
    is_outside_gate = item.get_closest_marker("full") or item.nodeid.startswith("tests/hardware/")
    authorities.trust(of_host=bool(is_outside_gate))


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> scheduling.Scheduler | None:
    return scheduling.Scheduler(config, log) if config.getvalue("dist") == "loadfile" else None


def pytest_deselected(items: Sequence[pytest.Item]) -> None:
    """Count the deselected tests that are marked `full`. A worker reports its count to the controller."""
    for item in items:
        config = item.config
        if item.get_closest_marker("full") is not None:
            config.stash[LEFT_TO_FULL] = config.stash.get(LEFT_TO_FULL, 0) + 1
            if hasattr(config, "workeroutput"):
                config.workeroutput["left_to_full"] = config.stash[LEFT_TO_FULL]


def pytest_testnodedown(node: WorkerController) -> None:
    if count := getattr(node, "workeroutput", {}).get("left_to_full"):
        node.config.stash[LEFT_TO_FULL] = count


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.getoption("--part") == parts.SEARCH:
        terminalreporter.write_line(f"Repeat this run with: GPULAYER_TEST_SEED={suite.SEED} .ci/run search")
    elif count := config.stash.get(LEFT_TO_FULL, 0):
        terminalreporter.write_line(
            f"{count} tests are left to `.ci/run full`: they are slow, need outside programs or depend on real time."
        )
