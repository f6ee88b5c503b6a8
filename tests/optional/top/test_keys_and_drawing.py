"""The keys of `gpulayer top`, and what it writes to its terminal."""

import signal
import sys
from types import SimpleNamespace

import pytest

from gpulayer.optional.top import terminal
from gpulayer.optional.top.screen import Frame, View, pressed
from gpulayer.optional.top.terminal import Ended, Terminal
from gpulayer.system import console

FRAME = Frame([], first_max=30, page_rows=8)
JOBS = View("jobs", first=10)
TYPING = View("jobs", first=10, wanted="ab", is_typing=True)
ENTER = "\033[?1049h\033[?25l\033[?7l"
LEAVE = "\033[0m\033[?7h\033[?25h\033[?1049l"


@pytest.mark.parametrize(
    ("view", "keys", "expected"),
    [
        (JOBS, ["down", "j"], View("jobs", 11)),
        (JOBS, ["up", "k"], View("jobs", 9)),
        (JOBS, ["pagedown", " "], View("jobs", 18)),
        (JOBS, ["pageup", "b"], View("jobs", 2)),
        (JOBS, ["end", "G"], View("jobs", 30)),
        (JOBS, ["home", "g"], View("jobs", 0)),
        (View("jobs", 99), ["up"], View("jobs", 29)),
        (JOBS, ["0", "6", "x", "enter", "backspace", "escape"], JOBS),
        (JOBS, ["q", "Q"], None),
        (JOBS, ["/"], View("jobs", 10, is_typing=True)),
        (JOBS, ["1"], View("all")),
        (JOBS, ["5", "tab", "right"], View("queue")),
        (JOBS, ["3", "backtab", "left"], View("GPUs")),
        (View("queue"), ["tab"], View("all")),
        (TYPING, ["q"], View("jobs", 0, "abq", is_typing=True)),
        (TYPING, ["backspace"], View("jobs", 0, "a", is_typing=True)),
        (TYPING, ["\x01"], TYPING),
        (TYPING, ["down"], View("jobs", 11, "ab", is_typing=True)),
        (TYPING, ["enter"], View("jobs", 10, "ab")),
        (TYPING, ["escape"], JOBS),
    ],
)
def test_each_key_changes_only_its_own_part_of_the_view(view, keys, expected):
    assert [pressed(view, key, FRAME) for key in keys] == [expected] * len(keys)


@pytest.fixture
def device(monkeypatch):
    """A terminal with the chunks that were typed, the signals that have come, and all that is done to it."""
    device = SimpleNamespace(typed=[], signals=[], done=[])

    class Wakeups:
        descriptor = 9

        def __enter__(self):
            pass

        def __exit__(self):
            pass

        def read(self):
            return [device.signals.pop()]

    def take_keys(mode):
        device.done.append(mode)
        return lambda: device.done.append("restored")

    def ready(readers, writers, seconds):
        return [each for each in readers if (device.signals if each == Wakeups.descriptor else device.typed)]

    fake = SimpleNamespace(ENDING=console.ENDING, RESIZED=console.RESIZED, HUNG_UP=console.HUNG_UP)
    fake.Wakeups = Wakeups
    fake.take_keys = take_keys
    fake.input_descriptor = lambda: 0
    fake.read_input = lambda size: device.typed.pop(0)
    fake.write_all = lambda descriptor, data: device.done.append(data.decode())
    stream = SimpleNamespace(encoding="utf-8", isatty=lambda: False, fileno=lambda: 1)
    monkeypatch.setattr(terminal, "console", fake)
    monkeypatch.setattr(terminal, "waiting", SimpleNamespace(ready=ready))
    monkeypatch.setattr(terminal, "sys", SimpleNamespace(stdin=stream, stdout=stream, platform=sys.platform))
    return device


def test_only_changed_lines_are_drawn_until_the_screen_may_be_stale(device):
    lines = [[("abc", "")], [("d", "")]]
    whole = "\033[1Habc\033[2Hd\033[K"
    handler = signal.getsignal(signal.SIGTERM)
    with Terminal() as screen:
        assert signal.getsignal(signal.SIGTERM) is not handler
        screen.draw(lines, 3)
        screen.draw([lines[0], [("e", "")]], 3)
        for signals, typed in (([console.RESIZED], []), ([], [b"\f"]), ([signal.SIGCONT], []), ([], [b"x"])):
            device.signals += signals
            device.typed += typed
            screen.keys(1)
            screen.draw(lines, 3)
    assert signal.getsignal(signal.SIGTERM) is handler
    drawn = [whole, "\033[2He\033[K", whole, whole, "cbreak", ENTER, whole, ""]
    assert device.done == ["cbreak", "cbreak", ENTER, *drawn, LEAVE, "restored"]


def test_a_key_that_arrives_in_pieces_is_one_key(device):
    screen = Terminal()
    device.typed += [b"a\033", b"[", b"5~\033OA\t", b"\033"]
    assert screen.keys(1) == ["a", "pageup", "up", "tab"]
    assert screen.keys(1) == ["escape"]
    assert screen.keys(1) == []


@pytest.mark.parametrize(("signals", "typed", "code"), [([signal.SIGTERM], [], 143), ([], [b""], 129)])
def test_a_signal_or_a_closed_terminal_ends_the_program(device, signals, typed, code):
    device.signals += signals
    device.typed += typed
    with pytest.raises(Ended) as ended:
        Terminal().keys(1)
    assert ended.value.exit_code == code


@pytest.mark.parametrize(("reported", "expected"), [((100, 30), (100, 30)), ((0, 30), (80, 24)), ((100, 0), (80, 24))])
def test_a_terminal_without_a_size_has_the_usual_one(device, reported, expected):
    terminal.console.size = lambda descriptor: reported
    assert terminal.size() == expected


@pytest.mark.parametrize(
    ("terminals", "term", "expected"),
    [((0, 1), "xterm", True), ((0,), "xterm", False), ((1,), "xterm", False), ((0, 1), "dumb", False)],
)
def test_the_full_screen_needs_a_capable_terminal_at_both_ends(device, monkeypatch, terminals, term, expected):
    terminal.console.is_terminal = terminals.__contains__
    monkeypatch.setenv("TERM", term)
    assert terminal.is_interactive() is expected
