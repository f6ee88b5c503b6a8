"""List the commands that a script would run, without running it. Pure.

The walk visits each branch and loop once, in order. It follows variables, functions, `eval`, `trap`, `sh -c`, and the
shell scripts that are run or sourced. It is an estimate: `Setting.is_certain` says what a refusal may rely on.
"""

import posixpath
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from gpulayer.core.replica import shell_syntax
from gpulayer.core.replica.shell_line import SHELLS, WRAPPERS, base_name, is_assignment, program_place
from gpulayer.core.replica.shell_syntax import Choice, Elements, Function, Group, Loop, Node, Simple, Text, Word
from gpulayer.optional.slurm.cli.shell_values import DOUBT, RANDOM, RANK, UNKNOWN, WORKDIR, expand, unknown_from
from gpulayer.runners.slurm_job import step_options
from gpulayer.runners.slurm_job.errors import Unsupported

# These take the name of a program as text, and do not run it.
MENTIONING = frozenset(
    {"echo", "printf", "test", "[", ":", "true", "false", "which", "type", "hash", "command", "whereis", "man", "alias"}
    | {"grep", "egrep", "pgrep", "pkill", "killall", "ps", "ls", "module", "ml", "unset", "logger"}
)
# The value of `$0` in the batch script.
ITSELF = "/\5/slurm_script"
_DECLARING = frozenset(("export", "declare", "typeset", "local", "readonly"))
_WRAPPERS = WRAPPERS | {"builtin", "command", "setsid"}
_VARYING = re.compile(r"shuf|od|date|mktemp|uuidgen|perl|awk|python[0-9.]*")
_OF_THE_JOB = {
    **dict.fromkeys(("SLURM_NODEID", "SLURM_PROCID", "NODE_RANK", "PET_NODE_RANK", "GPULAYER_REPLICA"), RANK),
    **dict.fromkeys(("SLURM_SUBMIT_DIR", "PWD"), WORKDIR),
    **dict.fromkeys(("SLURM_TMPDIR", "TMPDIR"), f"/tmp/{UNKNOWN}"),
    **{"HOME": "~", "$": RANDOM, "0": ITSELF},
}
# Functions and files can call each other without end.
_DEPTH_MAX = 64
_COMMANDS_MAX = 20_000
_CHARACTERS_MAX = 4 * 2**20
# Of one text. Parsing is slow, and the rest of so long a script is usually data.
_PARSED_CHARACTERS_MAX = 128 * 2**10

Read = Callable[[str], str | None]
"""Return the text of a file that the job will have, by its absolute path or its path in the working directory."""


class Setting(NamedTuple):
    """The circumstances in which a command runs."""

    file: str
    is_certain: bool = True
    """It runs in every job that succeeds."""
    is_guarded: bool = False
    """The script handles its failure."""
    is_captured: bool = False
    """Its output goes to a pipe, a file or a variable."""
    is_background: bool = False
    is_in_step: bool = False
    is_used: bool = True
    """False in a function that nothing is seen to call."""
    is_for_other_nodes: bool = False
    """It is in a branch that tests the node's rank, and that nodes other than the first may take."""


class Call(NamedTuple):
    words: tuple[str, ...]
    """The program and its arguments, without wrappers such as `env`. Empty for an assignment or a function."""
    settled: int
    """How many of the words are free of doubt."""
    assigned: Mapping[str, str]
    outputs: tuple[str, ...]
    input: str
    directory: str
    stops_on_error: bool
    line: int
    setting: Setting

    @property
    def program(self) -> str:
        return base_name(self.words[0]) if self.words else ""

    @property
    def where(self) -> str:
        return f"{self.setting.file}, line {self.line}"

    def path(self, word: str) -> str:
        return _joined(self.directory, word)


class Reading(NamedTuple):
    calls: list[Call]
    unread: list[str]
    """Where the walk had to give up, as in `job.sh, line 3`."""


class Step(NamedTuple):
    options: dict[str, str]
    command: list[str]


def step_of(words: Sequence[str]) -> Step:
    """Parse an srun command. An unknown word may be its program, so the options end there. Raises Unsupported."""
    arguments = list(words[1:])
    for place, word in enumerate(arguments):
        if word.startswith("-") and UNKNOWN in (word.partition("=")[0] if word.startswith("--") else word[:2]):
            arguments[place] = UNKNOWN
    return Step(*step_options.parse(arguments, unknown=UNKNOWN))


def in_workdir(path: str) -> str | None:
    """Return a path relative to the working directory, or None if it is not known to be in there."""
    return path.removeprefix(f"{WORKDIR}/") if path.startswith(f"{WORKDIR}/") and UNKNOWN not in path else None


def read_script(name: str, text: str, arguments: Sequence[str], known: Mapping[str, str], read: Read) -> Reading:
    """Return the commands of a batch script. `known` has the variables whose values the job's options decide."""
    variables = {name: [value] for name, value in {**_OF_THE_JOB, **known}.items()}
    walk = _Walk(_Shell({**variables, "@": list(arguments)}), read)
    with suppress(_TooLarge):
        walk.program(text, Setting(name))
        walk.unused_functions()
    return Reading(walk.calls, list(dict.fromkeys(walk.unread)))


class _TooLarge(Exception):
    pass


@dataclass(slots=True)
class _Shell:
    """The state of one shell process. A subshell has a copy."""

    variables: dict[str, list[str]]
    functions: dict[str, tuple[list[Node], str]] = field(default_factory=dict)
    """Each function's body, and the file that defines it."""
    stops_on_error: bool = False
    may_have_ended: bool = False
    may_have_returned: bool = False


class _Walk:
    def __init__(self, shell: _Shell, read: Read) -> None:
        self.calls: list[Call] = []
        self.unread: list[str] = []
        self._shell = shell
        self._read = read
        self._written: dict[str, str] = {}
        self._called: set[str] = set()
        self._active: set[str] = set()
        self._depth = self._characters = 0

    def program(self, text: str, setting: Setting) -> None:
        """Walk a file that is executed, in whichever language its first line names."""
        first = text.partition("\n")[0]
        if not first.startswith("#!") or re.search(r"\b(ba|da|a|k|z)?sh\b", first):
            self._shell.stops_on_error = bool(re.match(r"#!.*\s-[a-z]*e", first))
            self._source(text, setting)
        else:
            self._foreign(text, setting)

    def unused_functions(self) -> None:
        for name, (_, file) in list(self._shell.functions.items()):
            if name not in self._called:
                self._function(name, [UNKNOWN], Setting(file, is_certain=False, is_used=False))

    def _source(self, text: str, setting: Setting, line: int = 1) -> None:
        self._spend(len(text), setting, line)
        end = len(text) if len(text) <= _PARSED_CHARACTERS_MAX else text.rfind("\n", 0, _PARSED_CHARACTERS_MAX) + 1
        try:
            nodes = shell_syntax.parse(text[:end], line)
        except shell_syntax.Unreadable as error:
            self.unread.append(f"{setting.file}, line {error.line}")
            self._foreign(text, setting, line)
        else:
            self._nodes(nodes, setting)
            if text[end:]:
                line += text.count("\n", 0, end)
                self.unread.append(f"{setting.file}, line {line}")
                self._foreign(text[end:], setting, line)

    def _foreign(self, text: str, setting: Setting, first_line: int = 1) -> None:
        """Find the lines that seem to start a step, in a text that cannot be parsed."""
        self._spend(len(text), setting, first_line)
        for number, line in enumerate(text.split("\n"), first_line):
            if re.match(r"""\s*srun\s|[^#]*["'(`]srun["' ]""", line):
                doubtful = setting._replace(is_certain=False)
                self.calls.append(Call(("srun", UNKNOWN), 0, {}, (), "", UNKNOWN, False, number, doubtful))

    def _spend(self, characters: int, setting: Setting, line: int) -> None:
        self._characters += characters
        if self._characters > _CHARACTERS_MAX or len(self.calls) > _COMMANDS_MAX or self._depth > _DEPTH_MAX:
            self.unread.append(f"{setting.file}, line {line}")
            raise _TooLarge

    @contextmanager
    def _subshell(self) -> Iterator[None]:
        outer = self._shell
        self._shell = replace(outer, variables=dict(outer.variables), functions=dict(outer.functions))
        yield
        self._shell = outer

    # --- constructs ---

    def _nodes(self, nodes: Sequence[Node], setting: Setting) -> None:
        self._depth += 1
        self._spend(1, setting, self.calls[-1].line if self.calls else 1)
        for node in nodes:
            match node:
                case Simple():
                    self._simple(node, setting)
                case Choice():
                    self._choice(node, setting)
                case Function(name, body):
                    self._shell.functions[name] = (body, setting.file)
                case Loop(variable, words, body):
                    values = [value for word in words for value in self._expand(word, setting)]
                    self._shell.variables[variable] = [unknown_from(values)]
                    has_values = bool(values) and UNKNOWN not in values[0] and DOUBT not in values[0]
                    self._nodes(body, setting._replace(is_certain=setting.is_certain and has_values))
                case Group(body, is_subshell=False):
                    self._nodes(body, setting)
                case Group(body, _, is_background, is_piped):
                    inner = setting._replace(is_background=setting.is_background or is_background)
                    with self._subshell():
                        self._nodes(body[:-1] if is_piped else [], inner._replace(is_captured=True))
                        self._nodes(body[-1:] if is_piped else body, inner)
        self._depth -= 1

    def _choice(self, choice: Choice, setting: Setting) -> None:
        start = len(self.calls)
        # In `a || exit 1`, the failure of `a` is still the failure of the script.
        is_handled = choice.handles_failure and (bool(choice.then) or not _is_failure(choice.otherwise))
        self._nodes(choice.test, setting._replace(is_guarded=setting.is_guarded or is_handled))
        then = otherwise = setting._replace(is_certain=False)
        tests = [each.words for each in self.calls[start:] if each.program in ("test", "[")]
        if on_rank := [" ".join(words) for words in tests if RANK in "".join(words)]:
            is_first = bool(re.search(rf"{RANK} (==?|-eq) 0( \]|$)", on_rank[0])) and " ! " not in on_rank[0]
            then = then._replace(is_for_other_nodes=not is_first)
            otherwise = otherwise._replace(is_for_other_nodes=True)
        self._nodes(choice.then, then)
        had_ended = self._shell.may_have_ended
        self._nodes(choice.otherwise, otherwise)
        if not choice.then and _is_failure(choice.otherwise):
            self._shell.may_have_ended = had_ended

    def _expand(self, word: Word, setting: Setting, *, splits: bool = True) -> list[str]:
        values = expand(word, self._shell.variables, lambda body: self._output(body, setting), splits=splits)
        self._characters += sum(map(len, values)) + len(values)
        self._spend(0, setting, self.calls[-1].line if self.calls else 1)
        return values

    def _output(self, body: list[Node], setting: Setting) -> str:
        """Walk a command substitution, and return what is known of its output."""
        start = len(self.calls)
        with self._subshell():
            self._shell.variables["RANDOM"] = [RANDOM]  # only the script's own shell is seeded alike on all nodes
            self._nodes(body, setting._replace(is_captured=True))
        calls = self.calls[start:]
        match [each.words for each in calls]:
            case [("pwd", *_)]:
                return calls[0].directory
            case [("which", name) | ("command", "-v", name)]:
                return DOUBT + name
            case [("mktemp", *_)]:
                return f"/tmp/{RANDOM}"
        marks = [RANDOM for each in calls if _VARYING.fullmatch(each.program)]
        return unknown_from([*marks, *(word for each in calls for word in each.words)])

    # --- simple commands ---

    def _simple(self, node: Simple, setting: Setting) -> None:
        if self._shell.may_have_ended or self._shell.may_have_returned:
            setting = setting._replace(is_certain=False)
        words: list[str] = []
        assigned: dict[str, list[str]] = {}
        for word in node.words:
            if (not words or words[0] in _DECLARING) and (assignment := self._assignment(word, setting)):
                assigned[assignment[0]] = assignment[1]
            else:
                words += self._expand(word, setting)
        if not words or words[0] in _DECLARING:
            for name, values in assigned.items():
                self._assign(name, values, setting)
        if words[:1] == ["export"]:
            assigned |= {name: self._shell.variables.get(name, []) for name in words[1:]}
        outputs = ["".join(self._expand(each, setting, splits=False)).replace(DOUBT, "") for each in node.outputs]
        if any(each != "/dev/null" for each in outputs):
            setting = setting._replace(is_captured=True)
        call = Call(
            words=(),
            settled=0,
            assigned={name: " ".join(values).replace(DOUBT, "") for name, values in assigned.items()},
            outputs=tuple(outputs),
            input="".join(self._expand(node.input, setting, splits=False)).replace(DOUBT, ""),
            directory="".join(self._shell.variables["PWD"]).replace(DOUBT, ""),
            stops_on_error=self._shell.stops_on_error,
            line=node.line,
            setting=setting,
        )
        self._run(words, call)

    def _assignment(self, word: Word, setting: Setting) -> tuple[str, list[str]] | None:
        found = re.match(r"([A-Za-z_]\w*)(\+?)=", word[0].text) if word and isinstance(word[0], Text) else None
        if found is None:
            return None
        rest: Word = [Text(found.string[found.end() :]), *word[1:]]
        before = self._shell.variables.get(found[1], []) if found[2] else []
        if isinstance(word[-1], Elements):
            return found[1], before + self._expand(word[-1:], setting)
        return found[1], ["".join(before[:1]) + " ".join(self._expand(rest, setting, splits=False))]

    def _assign(self, name: str, values: list[str], setting: Setting) -> None:
        before = "".join(self._shell.variables.get(name, ()))
        if not setting.is_certain:
            # Of the values that a variable may have, keep the one that matters for the mode.
            if any(sign in before and sign not in "".join(values) for sign in ("srun", RANK)):
                values = self._shell.variables[name]
            values = [DOUBT + each.removeprefix(DOUBT) for each in values or [""]]
        self._shell.variables[name] = values

    def _run(self, words: list[str], template: Call) -> None:
        """Record a command, and walk what it runs."""
        self._depth += 1
        self._spend(1, template.setting, template.line)
        doubts = [place for place, word in enumerate(words) if DOUBT in word]
        plain = [word.replace(DOUBT, "") for word in words if word != DOUBT]
        start = program_place(plain, _WRAPPERS)
        prefixes = dict(word.partition("=")[::2] for word in plain[:start] if is_assignment(word))
        call = template._replace(
            words=tuple(plain[start:]),
            settled=max(0, min(doubts, default=len(words)) - start),
            assigned={**template.assigned, **prefixes},
        )
        inner = call.setting._replace(is_certain=call.setting.is_certain and call.settled > 0)
        name = "".join(call.words[:1])
        if name in self._shell.functions and name not in self._active:  # it may hide a program, even srun
            self.calls.append(call._replace(words=()))
            self._function(name, list(call.words[1:]), inner)
        else:
            self.calls.append(call)
            if name:
                self._follow(call, inner)
        if plain[:1] == ["exec"] and call.words:
            self._shell.may_have_ended = True
        self._depth -= 1

    def _follow(self, call: Call, setting: Setting) -> None:
        name, *arguments = call.words
        if call.program == "srun":
            self._tasks(call, setting)
        elif name == "eval":
            self._source(" ".join(arguments), _of_text(call, setting), call.line)
        elif name == "trap" and arguments:
            with self._subshell():
                self._source(arguments[0], setting._replace(is_certain=False), call.line)
        elif name in ("source", ".") and arguments:
            self._file(arguments[0], arguments[1:], call, setting, is_sourced=True)
        elif call.program in SHELLS:
            self._child_shell(arguments, call, setting)
        elif name == "cat" and call.input and call.outputs:
            self._written[call.path(call.outputs[0])] = call.input
        elif not self._builtin(name, arguments, call) and name not in MENTIONING:
            self._other_program(call, setting)

    def _builtin(self, name: str, arguments: list[str], call: Call) -> bool:
        """Apply a command that changes the shell's state. Return False for any other."""
        shell = self._shell
        if name in ("cd", "pushd", "popd"):
            shell.variables["PWD"] = [call.path(arguments[-1]) if arguments else UNKNOWN]
        elif name == "set":
            for word in arguments:
                if re.fullmatch("[-+][a-z]*e[a-z]*|errexit", word):
                    shell.stops_on_error = not arguments[0].startswith("+")
            if "--" in arguments:
                shell.variables["@"] = arguments[arguments.index("--") + 1 :]
        elif name == "shift":
            is_plain = call.setting.is_certain and not arguments and UNKNOWN not in "".join(shell.variables["@"][:1])
            shell.variables["@"] = shell.variables["@"][1:] if is_plain else [UNKNOWN]
        elif name in ("read", "mapfile", "readarray", "getopts", "unset"):
            shell.variables |= {each: [UNKNOWN] for each in arguments if each.isidentifier()}
        elif name == "return":
            shell.may_have_returned = True
        elif name == "exit":
            shell.may_have_ended |= not re.fullmatch("[1-9][0-9]*", "".join(arguments))
        else:
            return name in _DECLARING
        return True

    def _function(self, name: str, arguments: list[str], setting: Setting) -> None:
        body, file = self._shell.functions[name]
        self._called.add(name)
        with self._entered(name, arguments):
            self._nodes(body, setting._replace(file=file))

    @contextmanager
    def _entered(self, name: str, arguments: list[str]) -> Iterator[None]:
        outer = self._shell.variables["@"]
        self._shell.variables["@"] = arguments
        had_returned = self._shell.may_have_returned
        self._active.add(name)
        yield
        self._active.discard(name)
        self._shell.variables["@"] = outer
        self._shell.may_have_returned = had_returned

    def _tasks(self, call: Call, setting: Setting) -> None:
        with suppress(Unsupported):  # the checks report it
            command = step_of(call.words).command
            with self._subshell():
                self._run(command, call._replace(assigned={}, outputs=(), setting=setting._replace(is_in_step=True)))

    def _child_shell(self, arguments: list[str], call: Call, setting: Setting) -> None:
        operands = [each for each in arguments if not re.fullmatch(r"[-+].*|pipefail|errexit", each)]
        options = arguments[: arguments.index(operands[0])] if operands else arguments
        with self._subshell():
            self._shell.stops_on_error = False
            if not operands:
                self._source(call.input, setting._replace(is_certain=False), call.line + 1)
            elif any(re.fullmatch("-[a-z]*c[a-z]*", each) for each in options):
                self._shell.variables["@"] = arguments[len(options) + 2 :]
                self._source(operands[0], _of_text(call, setting), call.line)
            else:
                self._file(operands[0], arguments[len(options) + 1 :], call, setting, is_sourced=True)

    def _other_program(self, call: Call, setting: Setting) -> None:
        name, *arguments = call.words
        # Any program may be a wrapper, such as `retry`, `xargs`, `uv run` or `apptainer exec`.
        is_parallel = setting.is_background or call.program in ("xargs", "parallel")
        doubtful = call._replace(setting=setting._replace(is_certain=False, is_background=is_parallel))
        for place, word in enumerate(arguments):
            if word.startswith("srun "):
                self._source(word, doubtful.setting, call.line)
                return
            is_function = word in self._shell.functions and word not in self._active
            if is_function or word in ("srun", "torchrun", "bash", "sh"):
                self._run(arguments[place:], doubtful)
                return
        is_python = call.program.startswith("python")
        path = next((each for each in arguments if each.endswith(".py")), "") if is_python else name
        if is_python or "/" in path:
            with self._subshell():
                self._file(path, arguments, call, setting, is_sourced=False)

    def _file(self, word: str, arguments: list[str], call: Call, setting: Setting, *, is_sourced: bool) -> None:
        path = call.path(word)
        candidates = [path]
        if UNKNOWN in path:
            # `$ROOT/scripts/run.sh` is probably a file of the project, or one beside the file that names it.
            tail = path.rpartition(UNKNOWN)[2].lstrip("\1\2/")
            candidates = [_joined(WORKDIR, tail), _joined(WORKDIR, posixpath.dirname(setting.file) or ".", tail)]
            setting = setting._replace(is_certain=False)
        for each in candidates:
            name = in_workdir(each) or each
            text = self._written.get(path) or (self._read(name) if name.isprintable() else None)
            if text is None or each in self._active:
                continue
            inner = setting._replace(file=name if name.isprintable() else posixpath.basename(name))
            with self._entered(each, arguments or (self._shell.variables["@"] if is_sourced else [])):
                if is_sourced:
                    self._source(text, inner)
                elif each.endswith(".py"):
                    self._foreign(text, inner)
                else:
                    self.program(text, inner)
            return


def _of_text(call: Call, setting: Setting) -> Setting:
    """Return the setting of commands that are given as text in a call's arguments."""
    return setting._replace(is_certain=setting.is_certain and call.settled >= len(call.words))


def _is_failure(nodes: Sequence[Node]) -> bool:
    """Return whether commands end with an `exit` other than `exit 0`."""
    match nodes[-1:]:
        case [Group(body, is_subshell=False)]:
            return _is_failure(body)
        case [Simple(words=[[Text("exit")], *status])]:
            return status != [[Text("0")]]
    return False


def _joined(directory: str, *words: str) -> str:
    for word in words:
        directory = word if word.startswith(("/", "~", UNKNOWN)) else f"{directory}/{word}"
    # Above the working directory, `..` must stay visible.
    if directory.startswith(WORKDIR):
        return f"{WORKDIR}/{posixpath.normpath('.' + directory.removeprefix(WORKDIR))}"
    return directory
