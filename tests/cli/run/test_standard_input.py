"""How `gpulayer run` reads a real file, pipe, socket or terminal as its standard input."""

import os
import select
import socket
import termios
from contextlib import ExitStack

import pytest

from gpulayer.cli.run.keyboard import Keyboard
from gpulayer.cli.run.piped_input import PipedInput
from gpulayer.shim.stream_messages import INPUT, KEYS, Message


@pytest.fixture
def closing():
    """Return a function that closes descriptors after the test, when standard input is also restored."""
    with ExitStack() as stack:
        original = os.dup(0)
        stack.callback(os.close, original)
        stack.callback(os.dup2, original, 0)

        def register(*descriptors):
            for each in descriptors:
                stack.callback(os.close, each)
            return descriptors

        yield register


@pytest.fixture(params=["pipe", "socket"])
def writer(request, closing):
    """The other end of a standard input that does not block."""
    ours, theirs = os.pipe() if request.param == "pipe" else (each.detach() for each in socket.socketpair())
    closing(ours, theirs)
    os.set_blocking(ours, False)
    os.dup2(ours, 0)
    return theirs


def test_input_stays_for_the_shell_until_the_command_has_taken_it(writer):
    os.write(writer, b"one\ntwo\n")
    piped = PipedInput()
    assert piped.wants_more
    assert piped.read() == Message(INPUT, 0, b"one\ntwo\n")
    piped.confirm(0)
    assert not piped.wants_more
    assert piped.rewind()
    assert piped.read() == Message(INPUT, 0, b"one\ntwo\n")
    piped.confirm(4)
    assert piped.has_ended
    assert not piped.wants_more
    assert not piped.rewind()
    assert os.read(0, 99) == b"two\n"


def test_a_piece_is_kept_for_a_new_connection_until_it_is_confirmed(writer):
    os.write(writer, b"one\n")
    piped = PipedInput()
    piped.read()
    piped.confirm(4)
    assert piped.wants_more
    assert piped.read() is None
    os.write(writer, b"two\n")
    assert piped.read() == Message(INPUT, 4, b"two\n")
    piped.confirm(7)
    assert list(piped.unconfirmed) == [Message(INPUT, 4, b"two\n")]
    piped.confirm(8)
    assert list(piped.unconfirmed) == []
    assert not piped.has_ended


def test_a_file_begins_again_at_the_shells_position_for_each_attempt(closing, tmp_path):
    (tmp_path / "input").write_text("read\nrest\n")
    (descriptor,) = closing(os.open(tmp_path / "input", os.O_RDONLY))
    os.dup2(descriptor, 0)
    os.read(0, 5)
    piped = PipedInput()
    for _ in range(2):
        assert piped.read() == Message(INPUT, 0, b"rest\n")
        piped.confirm(5)
        assert piped.read() == Message(INPUT, 5, b"")
        piped.confirm(5)
        assert piped.has_ended
        assert list(piped.unconfirmed) == [Message(INPUT, 5, b"")]
        assert piped.rewind()


@pytest.fixture
def type_keys(closing):
    master, terminal = closing(*os.openpty())
    os.dup2(terminal, 0)

    def write(keys):
        os.write(master, keys)
        assert select.select([0], [], [], 60)[0]

    return write


def modes():
    flags = termios.tcgetattr(0)[3]
    return [name for name in ("ICANON", "ECHO", "ISIG") if flags & getattr(termios, name)]


def test_each_key_goes_at_once_and_the_terminal_is_restored_afterwards(type_keys):
    before = termios.tcgetattr(0)
    keyboard = Keyboard(sends_lines=False)
    assert not keyboard.is_silenced
    assert keyboard.claim()
    assert modes() == ["ISIG"]
    assert keyboard.is_silenced
    type_keys(b"\r")
    assert keyboard.read() == Message(KEYS, 0, b"\r")
    keyboard.release()
    assert termios.tcgetattr(0) == before
    assert not keyboard.is_silenced


def test_a_pipeline_gets_whole_lines_and_a_password_is_hidden(type_keys):
    keyboard = Keyboard(sends_lines=True)
    type_keys(b"\x04")
    assert keyboard.read() == Message(KEYS, 0, b"\x04")
    keyboard.set_echo(False)
    keyboard.set_echo(False)
    assert modes() == ["ICANON", "ISIG"]
    keyboard.set_echo(True)
    assert modes() == ["ICANON", "ECHO", "ISIG"]


def test_the_keys_are_left_to_a_pager_that_reads_them(type_keys):
    pager = Keyboard(sends_lines=False)
    pager.claim()
    keyboard = Keyboard(sends_lines=True)
    type_keys(b"q")
    assert keyboard.read() is None
    keyboard.set_echo(False)
    assert not keyboard.is_silenced


def test_a_line_that_was_pasted_with_the_command_is_left_to_the_shell(type_keys):
    type_keys(b"next command\n")
    keyboard = Keyboard(sends_lines=False)
    assert not keyboard.claim()
    assert os.read(0, 99) == b"next command\n"
    assert keyboard.claim()
