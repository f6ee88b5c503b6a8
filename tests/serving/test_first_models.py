"""One person's first models: the key that `serve` prints, the input of `chat`, and the names in other commands."""

import re
import subprocess
from contextlib import closing

import pytest

import gpulayer as gl
from tests.accounts import UserOf
from tests.compat.release import extract, upgrade
from tests.fakes.hub import FakeHub, gguf
from tests.gateway.harness import request
from tests.integration.daemon import Daemon, wait_for
from tests.integration.terminals import Screen
from tests.integration.traffic import gateway_port
from tests.serving.serve_command import chatty_engine
from tests.terminal_output import on_terminal

GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "NVIDIA A100-SXM4-80GB"\nmemory = "80GiB"\ncount = 2\n'


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A daemon that serves the model `first`."""
    home = tmp_path_factory.mktemp("first")
    with closing(FakeHub()) as hub:
        hub.add("org/tiny", {"tiny-Q8_0.gguf": gguf(), "tiny-Q4_K_M.gguf": gguf()})
        daemon = Daemon(home, config=GPU, env=hub.env(home / "hf"))
        try:
            daemon.start().cli_json(*serve(daemon, "first"))
            yield daemon
        finally:
            daemon.end()


def engine(node):
    option, path = chatty_engine(node.home)
    with open(path, "a") as file:
        file.write('formats = ["gguf"]\n')
    return option, path


def serve(node, name, *options):
    path = node.home / "models" / f"{name}.gguf"
    path.parent.mkdir(exist_ok=True)
    if not path.exists():
        path.write_bytes(gguf())
    return "serve", str(path), *engine(node), *options


def key_in(output):
    return re.search(r"OPENAI_API_KEY=(\S+)", output)[1]


def status_with(node, key, service):
    return request(gateway_port(node), "GET", f"/s/{service}/health", headers={"Authorization": f"Bearer {key}"}).status


def test_the_key_on_a_terminal_opens_its_owners_models_and_no_other_service(node):
    node.submit(["sleep", "300"], name="notebook", expose=True)
    key = key_in(on_terminal(node, *serve(node, "second"), lines=40))
    assert [status_with(node, key, name) for name in ("first", "second", "notebook")] == [200, 200, 403]
    assert "gpl_" not in on_terminal(node, *serve(node, "second"), lines=40)
    assert "(own models)" in node.cli("token", "list").stdout
    piped = key_in(node.cli(*serve(node, "third")).stdout)
    assert [status_with(node, piped, name) for name in ("first", "third")] == [403, 200]


@pytest.mark.full
def test_the_export_line_of_a_public_model_keeps_the_others_open(node):
    on_terminal(node, *serve(node, "closed"), lines=40)
    key = key_in(on_terminal(node, *serve(node, "open", "--public"), lines=40))
    assert status_with(node, key, "closed") == 200
    assert key_in(node.cli(*serve(node, "open", "--public")).stdout) == "unused"


def test_chat_reads_a_pipe_beside_a_question_only_for_a_dash(node):
    added = node.cli("chat", "first", "Explain", "-", stdin="one\n  two\n")
    assert (added.stdout.partition(" from ")[0], added.stderr) == ("Explain\n\none\n  two", "")
    loop = ["sh", "-c", '"$@" chat first 5 - 3; cat', "sh", *node.command]
    env = node.env | {"GPULAYER_DATA_DIR": str(node.data_dir)}
    unread = subprocess.run(loop, env=env, input="next\n", capture_output=True, text=True, timeout=60)
    assert re.fullmatch("5 - 3 from .*\nnext\n", unread.stdout)
    assert "add -" in unread.stderr


@pytest.mark.parametrize("size", [0, 2**23])
def test_chat_refuses_an_empty_or_huge_pipe(node, size):
    assert node.cli("chat", "first", "Explain", "-", stdin="x" * size).returncode == 2


@pytest.mark.parametrize(
    "paste", ["one\r\r  two\rthree\r", pytest.param("\x1b[200~one\r\r  two\rthree\x1b[201~\r", marks=pytest.mark.full)]
)
def test_a_paste_is_one_message_and_bye_ends_the_chat(node, paste):
    env = node.env | {"GPULAYER_DATA_DIR": str(node.data_dir)}
    with closing(Screen([*node.command, "chat", "first"], env)) as screen:
        screen.expect("> ")
        screen.type(paste)
        screen.expect(" from ")
        assert b"one\r\n\r\n  two\r\nthree from " in screen.shown
        screen.expect("> ")
        screen.type("/bye\r")
        assert (screen.exit_code(), screen.shown.count(b" from ")) == (0, 1)


def stored(node):
    return {weights["reference"] for weights in node.client().weights()}


@pytest.mark.parametrize("file", ["Tiny-1.5B.Q8_0", pytest.param("tiny2.5-3b", marks=pytest.mark.full)])
def test_the_name_that_serve_prints_for_a_file_works_in_other_commands_but_only_for_its_owner(node, file):
    others = stored(node)
    served = node.cli_json(*serve(node, file))
    name = served["model"]
    assert len(stored(node) - others) == 1
    assert "in use" in node.cli("model", "remove", name).stderr
    by_name = gl.Job(UserOf(node, "stranger").client(), name, name)
    for call in (by_name.spec, by_name.cancel):
        with pytest.raises(gl.PermissionDenied):
            call()
    for command in ("job status {}", "job logs {}", "model pull {}", "job cancel {} --wait 60s", "model remove {}"):
        done = node.cli(*command.format(name).split())
        assert done.returncode == 0, (command, done.stderr)
    assert others, "other files of the same directory"
    wait_for(lambda: stored(node) == others)


@pytest.mark.full
@pytest.mark.parametrize("name", ["alias", "Mistral-7B-v0.3"])
def test_a_name_that_was_chosen_works_in_other_commands(node, name):
    node.cli_json(*serve(node, "blob", "--model", name, "--name", "other"))
    assert UserOf(node, "stranger").cli("job", "cancel", name).returncode == 5
    for command in ("status {}", "url {}", "events {}", "exec {} -- true", "logs {}", "cancel {} --wait 60s"):
        done = node.cli("job", *command.format(name).split())
        assert done.returncode == 0, (command, done.stderr)
    (removed,) = node.cli_json("model", "remove", name)["removed"]
    wait_for(lambda: removed not in stored(node))


def test_one_quantization_is_removed_by_its_name(node):
    for quantization in ("Q8_0", "Q4_K_M"):
        node.cli_json("model", "pull", f"hf://org/tiny#tiny-{quantization}.gguf")
    assert node.cli("model", "remove", "org/tiny:Q4_K").returncode != 0
    (removed,) = node.cli_json("model", "remove", "org/tiny:Q8_0")["removed"]
    assert "Q8_0" in removed


@pytest.mark.full
def test_a_file_that_is_stored_under_its_directorys_name_keeps_its_reference(node, tmp_path):
    (tmp_path / "old.gguf").write_bytes(gguf())
    reference = node.cli_json("model", "pull", str(tmp_path))["reference"]
    node.cli_json("serve", str(tmp_path / "old.gguf"), *engine(node))
    node.cli("job", "cancel", "old", "--wait", "60s")
    assert node.cli_json("model", "remove", "old")["removed"] == [reference]


@pytest.mark.full
def test_serve_takes_a_gpus_short_name_and_can_be_repeated(node):
    for more in ((), (), ("--shared",)):
        node.cli_json(*serve(node, "short", "--gpu-model", "A100", *more))
    assert node.replica("short")["attempt"] == 1


@pytest.mark.full
def test_an_earlier_release_gives_a_key_for_one_model_which_stays_so(make_daemon):
    release = extract("0.5.0")
    node = release.start(make_daemon(config=GPU))
    node.cli_json(*serve(node, "first"))
    its_client = [*release.python, "-P", "-m", "gpulayer"]  # without -P, it would be this repository's
    narrow = key_in(on_terminal(node, *serve(node, "second"), command=its_client, lines=40))
    upgrade(node).cli_json(*serve(node, "first"))
    assert node.job("first")["revision"] == 1
    wide = key_in(on_terminal(node, *serve(node, "third"), lines=40))
    wait_for(lambda: status_with(node, wide, "first") == 200)
    assert [status_with(node, narrow, name) for name in ("first", "second")] == [403, 200]
