"""A host without containers, a compiler or llama.cpp fetches the makers' release."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from gpulayer.core.serving.llama_releases import MIRROR_VARIABLE
from tests.accounts import UserOf
from tests.fakes.hub import gguf
from tests.integration.daemon import GPULAYER, wait_for
from tests.integration.local_cluster import Hosts
from tests.serving.llama_mirror import FOR_CPU, Mirror, fake_build
from tests.serving.models import llama_server
from tests.serving.serve_command import in_background


@pytest.fixture
def mirror(tmp_path):
    with closing(Mirror(tmp_path / "mirror")) as mirror:
        mirror.add(FOR_CPU, fake_build(tmp_path / "build"))
        yield mirror


@pytest.fixture
def bare(tmp_path, mirror):
    """The variables of a host whose PATH has only a shell."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/sh").symlink_to("/bin/sh")
    return mirror.env | {"PATH": str(tmp_path / "bin")}


@pytest.fixture
def model(tmp_path):
    (tmp_path / "x.gguf").write_bytes(gguf())
    return str(tmp_path / "x.gguf")


def start_with_pins(node, mirror):
    node.command = mirror.command()
    node.start()
    node.command = [*GPULAYER]
    return node


def answer(node, model, *options):
    served = node.cli("serve", model, "--name", "x", *options)
    assert served.returncode == 0, served.stderr
    return node.cli("chat", "x", "What is the capital of France?").stdout


def test_up_serve_chat(make_daemon, mirror, bare, model):
    node = start_with_pins(make_daemon(env=bare), mirror)
    assert "France" in answer(node, model)
    assert mirror.requests == [f"/{FOR_CPU.tag}/{FOR_CPU.archives[0]}"]


@pytest.mark.full
def test_a_real_server_answers_from_an_archive(make_daemon, mirror, bare, tmp_path):
    from tests.serving.smollm2 import model_path

    llama_server()
    program = Path(shutil.which("llama-server")).resolve()
    libraries = program.parent.parent / "lib"
    (build := tmp_path / "real").mkdir()
    for path in (program, *program.parent.glob("libggml*"), *libraries.glob("libggml*"), *libraries.glob("libllama*")):
        shutil.copy(path, build, follow_symlinks=False)
    mirror.add(FOR_CPU, build)
    # conda-forge's build also needs MKL, which is too large to pack.
    node = make_daemon(env=bare, config=f'[env]\nLD_LIBRARY_PATH = "{libraries}"\n')
    assert "Paris" in answer(start_with_pins(node, mirror), str(model_path()), "--", "--temp", "0")
    assert Path(f"/proc/{node.replica('x')['pid']}/exe").resolve().is_relative_to(node.data_dir)


def test_a_mirror_cannot_replace_the_pinned_build(make_daemon, bare, model):
    node = make_daemon(env=bare).start()
    with in_background(node, "serve", model) as screen:
        screen.wait_for("wrong checksum")
    assert not list(node.data_dir.glob("weights/sets/*/lib"))


@pytest.mark.full
def test_an_unreachable_site_names_the_file_and_an_installed_server_needs_no_restart(
    make_daemon, bare, model, tmp_path
):
    node = make_daemon(env=bare | {MIRROR_VARIABLE: "http://me:hunter2@127.0.0.1:1"}).start()
    with in_background(node, "serve", model) as screen:
        screen.wait_for(MIRROR_VARIABLE)
        assert FOR_CPU.archives[0] in screen.text
        assert "hunter2" not in screen.text
    shutil.copytree(tmp_path / "build", tmp_path / "bin", dirs_exist_ok=True)
    wait_for(lambda: "llama.cpp" in node.call("GET", "/v1/nodes")[0]["labels"])
    wait_for(lambda: "installed" in str(node.cli("serve", model, "--name", "other", "--dry-run")))
    assert "France" in answer(node, model)


@pytest.mark.full
def test_a_named_version_is_copied_from_a_peer_and_is_not_for_the_role_user(mirror, bare, model, tmp_path):
    newer = FOR_CPU._replace(tag="b13000")
    mirror.add(newer, tmp_path / "build")
    cluster = Hosts(tmp_path, 2)
    for node in cluster.all:
        node.env |= bare
    try:
        cluster.start()
        node = cluster.all[0]
        assert "does not exist" in node.cli("serve", model, "--engine", "llama.cpp==13001").stderr
        refused = UserOf(node, "ann").cli("model", "pull", f"env://{newer.name}")
        assert "the role user cannot install" in refused.stderr
        assert "France" in answer(node, model, "--engine", "llama.cpp==b13000", "--node", "n1")
        shutil.rmtree(mirror.root)
        assert "France" in answer(node, model, "--engine", "llama.cpp==b13000", "--node", "n2")
        assert list(cluster.all[1].data_dir.glob("weights/sets/*/lib/llama-server"))
    finally:
        cluster.end()


@pytest.mark.full
def test_an_installed_server_that_crashes_is_replaced(make_daemon, mirror, bare, model, tmp_path):
    (tmp_path / "bin/llama-server").write_text("#!/bin/sh\nkill -ILL $$\n")
    (tmp_path / "bin/llama-server").chmod(0o755)
    assert "France" in answer(start_with_pins(make_daemon(env=bare), mirror), model)


@pytest.mark.full
def test_an_image_that_cannot_be_pulled_is_replaced(make_daemon, mirror, bare, model, tmp_path):
    (engine := tmp_path / "podman").write_text(
        '#!/bin/sh\ncase "$*" in *pull*|*inspect*) echo no route to host >&2; exit 125;; *ersion*) echo 5.0.0;; esac\n'
    )
    engine.chmod(0o755)
    node = start_with_pins(make_daemon(env=bare | {"GPULAYER_CONTAINER_ENGINE": str(engine)}), mirror)
    wait_for(lambda: "(its image)" in str(node.cli("serve", model, "--dry-run")))
    assert "France" in answer(node, model)
