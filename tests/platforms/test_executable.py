"""The single executable: unpacking, upgrades, its environment, and a host without Python."""

import json
import os
import platform
import shlex
import shutil
import subprocess
import tempfile
import time
from contextlib import closing

import pytest

import gpulayer
from gpulayer.api.http.page import FILES
from gpulayer.runtime.accelerators.device_locks import _holder
from tests.accounts import Accounts, UserOf, open_directory
from tests.fakes.hub import FakeHub, chat_model
from tests.fakes.nvml import FakeNvml, locks_of_fakes  # noqa: F401
from tests.integration import programs
from tests.integration.conftest import make_daemon  # noqa: F401
from tests.integration.daemon import Daemon, is_alive
from tests.integration.programs import sh
from tests.platforms.tools import as_another_version, conda_environment, passed_in_pytest, run
from tests.root import require_root
from tests.serving.serve_command import engine_in_wheel, offline_index

pytestmark = pytest.mark.full

NOBODY = 65533
SYSTEM_PATH = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
UV_PROJECT = "export UV_OFFLINE=1 UV_NO_CACHE=1; uv -q init --bare --name own && uv -q run python -c 'print(42)'"


@pytest.fixture
def base(tmp_path):
    return tmp_path / "unpacked"


@pytest.fixture
def env(base):
    return {"GPULAYER_UNPACK_DIR": str(base)}


def versions(base):
    return sorted(path.name for path in base.iterdir() if path.name != ".lock")


def make_old(base):
    for mark in base.glob("*/used-by-*"):
        os.utime(mark, (time.time() - 8 * 86400,) * 2)


def test_concurrent_first_runs_unpack_once_into_a_private_directory(executable, base, env):
    started = [
        subprocess.Popen([executable, "--version"], env=env, stdout=subprocess.PIPE, text=True, umask=0)
        for _ in range(4)
    ]
    assert {each.communicate(timeout=120)[0] for each in started} == {f"{gpulayer.__version__}\n"}
    (version,) = versions(base)
    assert not [path for path in (base, *base.rglob("*")) if not path.is_symlink() and path.stat().st_mode & 0o077]
    before = (base / version / "gpulayer").stat()
    run(executable, "--version", env=env)
    assert (base / version / "gpulayer").stat().st_ctime_ns == before.st_ctime_ns


def test_it_tests_gpus(executable, env, make_daemon, tmp_path):  # noqa: F811
    daemon = make_daemon(command=[str(executable)], env=FakeNvml(tmp_path, gpus=1).add_runtime().env() | env).start()
    findings = daemon.cli_json("doctor", "--gpus")["findings"]
    assert {(each["check"], each["status"]) for each in findings} >= {("gpu", "ok"), ("network", "ok")}


def test_it_fetches_weights(executable, env, make_daemon, tmp_path):  # noqa: F811
    with closing(FakeHub()) as hub:
        hub.add("org/model", chat_model())
        daemon = make_daemon(command=[str(executable)], env=hub.env(tmp_path / "hf") | env).start()
        done = daemon.cli("submit", "--weights", "hf://org/model", "--", "sh", "-c", "ls $GPULAYER_WEIGHTS")
    assert "model.safetensors" in done.stdout, done.stderr


def test_its_uv_installs_an_engine(executable, env, make_daemon, tmp_path):  # noqa: F811
    with closing(FakeHub()) as hub:
        hub.add("org/model", chat_model())
        env |= hub.env(tmp_path / "hf") | SYSTEM_PATH | offline_index(tmp_path)
        daemon = make_daemon(command=[str(executable)], env=env).start()
        done = daemon.cli("serve", "org/model", *engine_in_wheel(tmp_path))
    assert done.returncode == 0, done.stderr
    assert daemon.cli("chat", "org/model", "hi").stdout.startswith("hi")


def test_its_uv_runs_a_project_unless_the_host_has_one(executable, env, make_daemon, tmp_path):  # noqa: F811
    daemon = make_daemon(command=[str(executable)], env=env | {"PATH": f"{SYSTEM_PATH['PATH']}:{tmp_path}"}).start()
    for target in ("local", "remote"):
        (project := tmp_path / target).mkdir()
        done = daemon.cli("submit", "--target", target, "--", "sh", "-c", f"cd {project}; {UV_PROJECT}")
        assert done.stdout == "42\n", done.stderr
    (tmp_path / "uv").symlink_to("/bin/echo")
    assert daemon.cli("submit", "--", "uv", "of the host").stdout == "of the host\n"


@pytest.mark.root
def test_its_uv_runs_the_project_of_an_account(executable, env):
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        accounts.add("alice")
        daemon = Daemon(home / "node", command=accounts.command([str(executable)]), env=env | SYSTEM_PATH)
        try:
            alice = UserOf(daemon.start(), "alice")
            assert alice.run(f'id -un; test ! -w "$(command -v uv)" || exit; {UV_PROJECT}') == ["alice", "42"]
        finally:
            daemon.end()


def test_it_runs_a_slurm_script_and_is_slurms_commands(executable, env, make_daemon, tmp_path):  # noqa: F811
    daemon = make_daemon(command=[str(executable)], env=env).start()
    (project := tmp_path / "project").mkdir()
    (project / "job.sh").write_text("#!/bin/sh\nsrun -n2 echo task\nsbatch -Q --wait -o next.out --wrap 'echo next'\n")
    line = 'PATH=$("$0" sbatch --commands):$PATH; sbatch -Q --wait -o job.out job.sh; cat job.out next.out; sacct -n'
    own = daemon.env | env | {"GPULAYER_DATA_DIR": daemon.data_dir, "XDG_DATA_HOME": tmp_path}
    printed = run("sh", "-c", line, executable, env=own, cwd=project).stdout.split()
    assert [printed.count(word) for word in ("task", "next", "COMPLETED")] == [2, 1, 2]


def test_deleted_files_are_unpacked_again(executable, base, env):
    run(executable, "--version", env=env)
    (library,) = base.glob("*/lib/python*/os.pyc")
    library.unlink()
    assert run(executable, "--version", env=env).stdout == f"{gpulayer.__version__}\n"
    assert (library.exists(), len(versions(base))) == (True, 1)


@pytest.mark.parametrize(
    ("prepare", "cause"),
    [
        (lambda base: base.chmod(0o777), "other users can write"),
        (lambda base: base.parent.chmod(0o777), "parent directories"),
        pytest.param(lambda base: os.chown(base, NOBODY, NOBODY), "another user owns", marks=pytest.mark.root),
    ],
    ids=["writable", "parent", "owner"],
)
def test_a_directory_that_another_user_controls_is_refused(executable, base, env, prepare, cause):
    base.mkdir()
    prepare(base)
    done = run(executable, "--version", env=env, check=False)
    assert (done.returncode, versions(base)) == (1, [])
    assert cause in done.stderr
    assert "GPULAYER_UNPACK_DIR" in done.stderr


@pytest.mark.parametrize(
    "damage",
    [lambda data: data[:-1000], lambda data: data[:500_000], lambda data: data[:-5000] + bytes(100) + data[-4900:]],
    ids=["short", "very-short", "corrupt"],
)
def test_a_damaged_copy_says_so_and_unpacks_nothing(executable, tmp_path, base, env, damage):
    copy = tmp_path / "gpulayer"
    copy.write_bytes(damage(executable.read_bytes()))
    copy.chmod(0o755)
    done = run(copy, "--version", env=env, check=False)
    assert (done.returncode, versions(base)) == (1, [])
    assert "truncated or damaged" in done.stderr


@pytest.mark.root
@pytest.mark.parametrize(("options", "cause"), [("size=5m", "No space left"), ("noexec", "noexec")])
def test_a_full_or_noexec_file_system_is_named(executable, base, env, options, cause):
    base.mkdir()
    script = f'mount -t tmpfs -o mode=700,{options} none {base} && {executable} --version; echo "$?"; ls -A {base}'
    done = run("unshare", "--mount", "sh", "-c", script, env=env)
    assert done.stdout.split() in (["1"], ["1", ".lock"])
    assert cause in done.stderr


def test_the_licences_of_everything_in_it_are_included(executable, env):
    text = run(executable, "--licenses", env=env).stdout
    for name in (
        "python",
        "openssl",
        "trio",
        "cryptography",
        "zlib",
        "libgcc",
        "nvidia-ml-py",
        "uv",
        "gpulayer",
    ):
        assert f"\n==== {name} " in text.lower()
    assert "readline " not in text.partition("====")[0]


@pytest.mark.parametrize("library_path", [None, "/opt/cuda/lib64:/opt/more"])
def test_no_variable_of_the_packager_reaches_a_replica(executable, base, env, make_daemon, library_path):  # noqa: F811
    daemon = make_daemon(command=[str(executable)], env=env)
    daemon.env.pop("LD_LIBRARY_PATH", None)
    daemon.env |= {"LD_LIBRARY_PATH": library_path} if library_path else {}
    daemon.start()
    for target in ("local", "remote"):
        done = daemon.cli("submit", "--target", target, "--", "env")
        variables = dict(line.split("=", 1) for line in done.stdout.splitlines())
        assert "GPULAYER_RUN_ID" in variables, done.stderr
        assert variables.get("LD_LIBRARY_PATH") == library_path
        del variables["GPULAYER_PYTHON"]  # the daemon's interpreter, which is documented
        assert not [name for name, value in variables.items() if name.startswith("_") or str(base) in value]


def test_its_daemon_is_named_as_that_of_a_package(executable, env, make_daemon):  # noqa: F811
    daemon = make_daemon(command=[str(executable)], env=env).start()
    holder = _holder(daemon.process.pid)
    assert (holder.command, holder.data_dir) == ("gpulayer up", str(daemon.data_dir))


def test_a_command_ignores_the_variables_for_the_hosts_python(executable, env):
    foreign = {"PYTHON_GIL": "0", "PYTHONOPTIMIZE": "2", "PYTHONHOME": "/nowhere", "PYTHONVERBOSE": "1"}
    usual = run(executable, "submit", "--help", env=env)
    done = run(executable, "submit", "--help", env=env | foreign)
    assert (done.stdout, done.stderr) == (usual.stdout, "")


def test_it_serves_the_web_page(executable, env, make_daemon):  # noqa: F811
    daemon = make_daemon(command=[str(executable)], env=env).start()
    for name in (path.relative_to(FILES) for path in FILES.rglob("*.*")):
        assert daemon.request("GET", f"/ui/static/{name}") == (200, (FILES / name).read_bytes())


def test_the_hosts_nvml_library_is_found(executable, tmp_path, env):
    fake = FakeNvml(tmp_path, gpus=2)
    found = json.loads(run(executable, "resources", "detect", "--json", env=env | fake.env()).stdout)
    assert (found["gpu_detect"], len(found["devices"])) == ("ok", 2)


def test_an_upgrade_keeps_replicas_and_their_version_until_they_end(executable, tmp_path, base, env, make_daemon):  # noqa: F811
    installed = as_another_version(executable, tmp_path / "gpulayer", "1")
    daemon = make_daemon(command=[str(installed)], env=env).start()
    job = daemon.submit(sh("sleep 1000"), port=False)
    daemon.wait_ready(job)
    pid = daemon.replica(job)["pid"]

    def upgrade(digit):
        as_another_version(executable, installed, digit)  # overwrites the file in place, as cp does
        daemon.stop()
        make_old(base)
        daemon.start()
        return [name[-1] for name in versions(base)]

    assert upgrade("2") == ["1", "2"]
    assert upgrade("3") == ["1", "3"], "only the shim still uses version 1"
    daemon.wait_ready(job)
    assert daemon.replica(job)["pid"] == pid
    daemon.cancel(job)
    daemon.wait_nothing_left()
    assert not is_alive(pid)
    (base / versions(base)[-1] / "used-by-another-host").touch()
    assert upgrade("4") == ["3", "4"], "another host may still use version 3"


@pytest.fixture(scope="module")
def bare_host(executable, tmp_path_factory):
    """Provide a shared directory, and the command that enters a root with only glibc 2.28, busybox and gpulayer."""
    require_root()
    if platform.machine() != "x86_64" or not shutil.which("busybox"):
        pytest.skip("needs x86-64 and busybox-static")
    root, shared = tmp_path_factory.mktemp("root"), tempfile.mkdtemp(dir="/tmp", prefix="")
    sysroot = conda_environment("sysroot_linux-64=2.28") / "x86_64-conda-linux-gnu/sysroot"
    for name in ("bin", "lib64", "proc", "dev", "sys", "old", "run/lock", f".{shared}", f".{programs.HERE}"):
        (root / name).mkdir(parents=True, exist_ok=True)
    for name in (
        "ld-linux-x86-64.so.2",
        "libc.so.6",
        "libm.so.6",
        "libdl.so.2",
        "libpthread.so.0",
        "librt.so.1",
        "libutil.so.1",
    ):
        shutil.copy(sysroot / "lib64" / name, root / "lib64")
    shutil.copy(shutil.which("busybox"), root / "bin")
    shutil.copy(executable, root / "bin/gpulayer")
    shutil.copy(programs.HERE / "serve.py", root / f".{programs.HERE}")
    script = f"""set -e; mount --bind {root} {root}; cd {root}
        for each in /proc /dev /sys {shared}; do mount --rbind $each .$each; done
        pivot_root . old; exec /bin/busybox sh -ec 'busybox --install -s /bin; umount -l /old; echo ready; exec cat'"""
    with subprocess.Popen(
        ["unshare", "--mount", "sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout.readline() == b"ready\n"
        enter = ["nsenter", f"--target={holder.pid}", "--mount"]
        assert run(*enter, "/bin/find", "/", "-xdev", "-iname", "*python*").stdout == ""
        yield shared, enter
    shutil.rmtree(shared)


def test_the_demo_runs_on_a_host_without_python(bare_host):
    assert "cleaned up" in run(*bare_host[1], "/bin/gpulayer", "demo").stdout


def test_the_service_tests_pass_on_a_host_without_python(bare_host):
    shared, enter = bare_host
    run(*enter, "/bin/gpulayer", "--version")
    # The tests' own Python programs run on the unpacked program, like the demo's service.
    (interpreter,) = run(*enter, "/bin/sh", "-c", "ls /var/lib/gpulayer-runtime/*/gpulayer").stdout.split()
    commands = {"GPULAYER_TEST_COMMAND": shlex.join([*enter, "/bin/gpulayer"]), "GPULAYER_TEST_PYTHON": interpreter}
    assert passed_in_pytest("tests/integration/jobs/test_services.py", under=shared, env=commands) >= 10
