"""Parse a bash script into a small tree, for shell_line.py and the checks of `sbatch`. Pure.

The tree keeps what they ask: which commands there are, with which words, and what decides whether they run.
Every conditional construct becomes a `Choice`. The parser accepts more than bash does, and validates nothing.
"""

import bisect
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, TypeAlias

from msgspec import Struct, field

# Far above any script that a person wrote, and far below Python's recursion limit.
_DEPTH_MAX = 60
_BLANKS = re.compile(r"(?:[ \t]|\\\n)*(?:#[^\n]*)?")
_KEYWORD = re.compile(r"(?:[a-z]+|[{}!]|\[\[)(?=[\s;&|()<>]|\Z)")
_FUNCTION = re.compile(r"function[ \t]+([\w.:-]+)(?:[ \t]*\([ \t]*\))?|([\w.:-]+)[ \t]*\([ \t]*\)")
_REDIRECTION = re.compile(r"(?:[0-9]*|\{\w+\})(<<<|<<-?|&>>?|>>|>\||[<>]&|<>|[<>](?!\())")
_ARRAY = re.compile(r"([A-Za-z_]\w*\+?=)\(")
_NAME = re.compile(r"[A-Za-z_]\w*|[0-9@*#?$!-]")
_PLAIN = re.compile(r"[^\s;&|()<>\\'\"$`}]+")
_PLAIN_IN_QUOTES = re.compile(r"[^\\\"$`]+")
_SINGLE_QUOTED = re.compile(r"'([^']*)'|\$'((?:[^'\\]|\\.)*)'", re.DOTALL)
_BACKQUOTED = re.compile(r"`((?:[^`\\]|\\.)*)`", re.DOTALL)
_CASE_END = re.compile(r";;&?|;&")
_WORD_ENDS = " \t\n;&|()<>"
_CLOSERS = frozenset(("then", "elif", "else", "fi", "do", "done", "esac", "}"))


class Unreadable(Exception):
    """The text is not a script that this parser understands."""

    def __init__(self, line: int) -> None:
        self.line = line


class Text(NamedTuple):
    text: str


class Variable(NamedTuple):
    """`$name`, or `${name…}` with an operator such as `:-` or `[@]`, and its operand."""

    name: str
    operator: str
    operand: Word
    is_quoted: bool
    written: str = ""
    """The expansion as the script spells it."""


class Output(NamedTuple):
    """`$(…)`, backquotes, or a process substitution."""

    body: list[Node]
    written: str = ""


class Arithmetic(NamedTuple):
    source: str


class Elements(NamedTuple):
    """The parentheses in `name=(…)`."""

    words: list[Word]


Word: TypeAlias = list[Text | Variable | Output | Arithmetic | Elements]


class Simple(Struct):
    line: int
    words: list[Word] = field(default_factory=list)
    outputs: list[Word] = field(default_factory=list)
    """The files that its output is redirected to."""
    input: Word = field(default_factory=list)
    """A here-document or here-string."""


class Choice(NamedTuple):
    """`if`, `while`, `case`, `&&` or `||`."""

    test: list[Node]
    then: list[Node]
    otherwise: list[Node]
    handles_failure: bool = True
    """False for `&&`, where a failed test is also the failure of the whole."""


class Loop(NamedTuple):
    variable: str
    values: list[Word]
    body: list[Node]


class Function(NamedTuple):
    name: str
    body: list[Node]


class Group(NamedTuple):
    body: list[Node]
    is_subshell: bool = False
    is_background: bool = False
    is_piped: bool = False


Node: TypeAlias = Simple | Choice | Loop | Function | Group


def parse(text: str, first_line: int = 1) -> list[Node]:
    """Return a script's commands. Raises Unreadable."""
    return _Parser(text, first_line, depth=0).script()


class _HereDocument(NamedTuple):
    command: Simple
    delimiter: str
    is_literal: bool


class _Parser:
    def __init__(self, text: str, first_line: int, depth: int) -> None:
        self._text = text
        self._at = 0
        self._first_line = first_line
        self._depth = depth
        self._newlines = [found.start() for found in re.finditer("\n", text)]
        self._pending: list[_HereDocument] = []

    def script(self) -> list[Node]:
        nodes = self._list()
        if self._at < len(self._text):
            raise Unreadable(self._line())
        return nodes

    # --- the position ---

    def _line(self) -> int:
        return self._first_line + bisect.bisect_left(self._newlines, self._at)

    def _sees(self, *texts: str) -> bool:
        return self._text.startswith(texts, self._at)

    def _take(self, text: str) -> bool:
        if is_there := self._sees(text):
            self._at += len(text)
        return is_there

    def _match(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        if found := pattern.match(self._text, self._at):
            self._at = found.end()
        return found

    def _expect(self, text: str) -> None:
        self._skip_lines()
        if not self._take(text):
            raise Unreadable(self._line())

    def _keyword(self) -> str:
        found = _KEYWORD.match(self._text, self._at)
        return found[0] if found else ""

    def _skip_lines(self) -> None:
        while self._match(_BLANKS) and self._take("\n"):
            self._read_here_documents()

    @contextmanager
    def _nested(self) -> Iterator[None]:
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise Unreadable(self._line())
        yield
        self._depth -= 1

    # --- commands ---

    def _list(self) -> list[Node]:
        nodes: list[Node] = []
        with self._nested():
            while True:
                self._skip_lines()
                if self._at >= len(self._text) or self._sees(")", ";;", ";&") or self._keyword() in _CLOSERS:
                    return nodes
                node = self._and_or()
                if self._take("&"):
                    node = Group([node], is_subshell=True, is_background=True)
                elif not self._sees(";;", ";&"):
                    self._take(";")
                nodes.append(node)

    def _and_or(self) -> Node:
        node = self._pipeline()
        for _ in range(_DEPTH_MAX):
            if self._take("&&"):
                node = Choice([node], [self._pipeline()], [], handles_failure=False)
            elif self._take("||"):
                node = Choice([node], [], [self._pipeline()])
            else:
                return node
        raise Unreadable(self._line())

    def _pipeline(self) -> Node:
        stages = [self._command()]
        while not self._sees("||") and (self._take("|&") or self._take("|")):
            stages.append(self._command())
        return Group(stages, is_subshell=True, is_piped=True) if stages[1:] else stages[0]

    def _command(self) -> Node:
        self._skip_lines()
        with self._nested():
            node = self._compound()
        if node is None:
            return self._simple()
        self._match(_BLANKS)
        while self._redirection(Simple(self._line())):
            self._match(_BLANKS)
        return node

    def _compound(self) -> Node | None:
        keyword = self._keyword()
        line = self._line()
        if found := self._match(_FUNCTION):
            return Function(found[1] or found[2], [self._command()])
        if self._sees("((") and (arithmetic := self._arithmetic()):
            return Simple(line, [[Text("test")], [arithmetic]])
        if self._take("("):
            return Group(self._until(")"), is_subshell=True)
        if keyword not in ("{", "!", "time", "[[", "if", "while", "until", "for", "select", "case"):
            return None
        self._take(keyword)
        match keyword:
            case "{":
                return Group(self._until("}"))
            case "!":
                return Choice([self._command()], [], [])
            case "time":
                self._match(re.compile(r"[ \t]+-p\b"))
                return self._command()
            case "[[":
                return self._test(line)
            case "if":
                return self._if()
            case "while" | "until":
                return Choice(self._until("do"), self._until("done"), [])
            case "case":
                return self._case(line)
            case _:
                return self._for()

    def _until(self, closer: str) -> list[Node]:
        nodes = self._list()
        self._expect(closer)
        return nodes

    def _if(self) -> Node:
        test = self._until("then")
        then = self._list()
        if self._take("elif"):
            with self._nested():
                return Choice(test, then, [self._if()])
        self._take("else")
        return Choice(test, then, self._until("fi"))

    def _for(self) -> Node:
        self._match(_BLANKS)
        if self._sees("((") and (arithmetic := self._arithmetic()):
            name = re.match(r"\w*(?=\s*=)|", arithmetic.source.lstrip())
            variable = name[0] if name else ""
            values = [Word([arithmetic])]
        else:
            variable = _literal(self._word())
            self._skip_lines()
            values = self._simple().words[1:] if self._keyword() == "in" else [[Variable("@", "", [], True)]]
        self._match(_BLANKS)
        self._take(";")
        self._skip_lines()
        return Loop(variable, values, self._until("done") if self._take("do") else [self._command()])

    def _case(self, line: int) -> Node:
        self._match(_BLANKS)
        subject = Simple(line, [[Text("test")], self._word()])
        self._expect("in")
        arms: list[Node] = []
        self._skip_lines()
        while self._keyword() != "esac":
            self._take("(")
            while self._match(_BLANKS) and not self._take(")"):
                if not self._take("|"):
                    self._word()
            arms += self._list()
            self._match(_CASE_END)
            self._skip_lines()
        self._take("esac")
        return Choice([subject], arms, [])

    def _test(self, line: int) -> Node:
        """Parse `[[ … ]]`, in which operators are ordinary words."""
        test = Simple(line, [[Text("test")]])
        self._skip_lines()
        while not self._take("]]"):
            operator = self._match(re.compile(r"[;&|()<>]+"))
            test.words.append([Text(operator[0])] if operator else self._word())
            self._skip_lines()
        return test

    def _simple(self) -> Simple:
        command = Simple(self._line())
        start = self._at
        while self._match(_BLANKS) and self._at < len(self._text):
            if self._redirection(command):
                continue
            if self._sees(*"\n;&|)"):
                break
            command.words.append(self._array() or self._word())
        if self._at == start:
            raise Unreadable(self._line())
        return command

    def _redirection(self, command: Simple) -> bool:
        found = self._match(_REDIRECTION)
        if found is None:
            return False
        self._match(_BLANKS)
        start = self._at
        target = self._word()
        if found[1] == "<<<":
            command.input = target
        elif found[1].startswith("<<"):
            is_quoted = any(quote in self._text[start : self._at] for quote in "'\"\\")
            self._pending.append(_HereDocument(command, _literal(target), is_quoted))
        elif ">" in found[1] and found[1] != ">&" and not found[0].startswith("2"):
            command.outputs.append(target)
        return True

    def _read_here_documents(self) -> None:
        pending = self._pending
        self._pending = []
        for command, delimiter, is_literal in pending:
            line = self._line()
            start = self._at
            end = re.compile(rf"^\t*{re.escape(delimiter)}(?:\n|\Z|(?=\)))", re.MULTILINE).search(self._text, start)
            body = self._text[start : end.start() if end else None]
            self._at = end.end() if end else len(self._text)
            command.input = [Text(body)] if is_literal else _Parser(body, line, self._depth + 1)._quoted(closer="")

    # --- words ---

    def _array(self) -> Word:
        found = self._match(_ARRAY)
        if found is None:
            return []
        words: list[Word] = []
        self._skip_lines()
        while not self._take(")"):
            words.append(self._word())
            self._skip_lines()
        return [Text(found[1]), Elements(words)]

    def _word(self, ends: str = _WORD_ENDS) -> Word:
        """Parse a word. It may be empty only inside `${…}`, so every loop over words makes progress."""
        word: Word = []
        start = self._at
        while self._at < len(self._text):
            if ends == _WORD_ENDS and (self._take("<(") or self._take(">(")):
                word.append(Output(self._until(")")))
            elif self._sees("(") and self._at > start and self._text[self._at - 1] in "?*+@!":
                word.append(Text(self._balanced()))  # a pattern such as !(a|b)
            elif self._text[self._at] in ends:
                break
            elif found := self._match(_SINGLE_QUOTED):
                word.append(Text(found[1] or found[2] or ""))
            elif self._take('"'):
                word += self._quoted(closer='"')
            elif self._sees("'"):
                raise Unreadable(self._line())
            elif self._take("\\"):
                word += [] if self._take("\n") else [Text(self._character())]
            elif self._sees("$", "`"):
                word.append(self._expansion(is_quoted=False))
            else:
                found = self._match(_PLAIN)
                word.append(Text(found[0] if found else self._character()))
        if self._at == start and ends == _WORD_ENDS:
            raise Unreadable(self._line())
        return word

    def _character(self) -> str:
        character = self._text[self._at : self._at + 1]
        self._at += len(character)
        return character

    def _quoted(self, closer: str) -> Word:
        """Parse the rest of a text in double quotes, or without a closer the whole of a here-document."""
        word: Word = []
        line = self._line()
        while self._at < len(self._text):
            if closer and self._take(closer):
                return word or [Text("")]
            if self._take("\\"):
                escaped = self._character()
                if escaped == "\n":  # a line continuation
                    word.append(Text(""))
                elif escaped in f"$`\\{closer}":
                    word.append(Text(escaped))
                else:  # the shell keeps the backslash before any other character
                    word.append(Text(f"\\{escaped}"))
            elif self._sees("$", "`"):
                word.append(self._expansion(is_quoted=True))
            else:
                found = self._match(_PLAIN_IN_QUOTES)
                word.append(Text(found[0] if found else self._character()))
        if closer:
            raise Unreadable(line)
        return word

    def _expansion(self, *, is_quoted: bool) -> Text | Variable | Output | Arithmetic:
        start = self._at
        part = self._expanded_part(is_quoted=is_quoted)
        if isinstance(part, Variable | Output):
            return part._replace(written=self._text[start : self._at])
        return part

    def _expanded_part(self, *, is_quoted: bool) -> Text | Variable | Output | Arithmetic:
        line = self._line()
        with self._nested():
            if found := self._match(_BACKQUOTED):
                return Output(_Parser(re.sub(r"\\([$`\\])", r"\1", found[1]), line, self._depth).script())
            if not self._take("$"):
                raise Unreadable(line)
            if self._sees("((") and (arithmetic := self._arithmetic()):
                return arithmetic
            if self._take("("):
                return Output(self._until(")"))
            if self._take("{"):
                return self._braced(is_quoted=is_quoted)
            name = self._match(_NAME)
            return Variable(name[0], "", [], is_quoted) if name else Text("$")

    def _braced(self, *, is_quoted: bool) -> Variable:
        found = self._match(re.compile(r"([#!](?=\w))?(\w+|[@*#?$!-]|)(\[[@*]\](?=\})|:?[-=?+]|)"))
        assert found is not None  # every part of the pattern may be empty
        operand = self._word(ends="}")
        self._expect("}")
        # Any other operator computes something that the checks need not know.
        operator = found[1] or found[3] or ("other" if operand else "")
        return Variable(found[2], operator, operand, is_quoted)

    def _arithmetic(self) -> Arithmetic | None:
        """Parse `((…))`. Return None, and stay in place, for two parentheses that open subshells."""
        start = self._at
        self._at += 1
        source = self._balanced()
        if self._take(")"):
            return Arithmetic(source[1:-1])
        self._at = start
        return None

    def _balanced(self) -> str:
        start = self._at
        depth = 0
        for found in re.compile(r"[()]").finditer(self._text, start):
            depth += 1 if found[0] == "(" else -1
            if depth == 0:
                self._at = found.end()
                return self._text[start : self._at]
        raise Unreadable(self._line())


def _literal(word: Word) -> str:
    return "".join(part.text for part in word if isinstance(part, Text))


def unquoted(word: Word) -> str:
    """Return a word without its quotes. Expansions stay as they are written."""
    texts = []
    for part in word:
        match part:
            case Text():
                texts.append(part.text)
            case Variable() | Output():
                texts.append(part.written)
            case Arithmetic():
                texts.append(f"$(({part.source}))")
            case Elements():
                texts.append(f"({' '.join(map(unquoted, part.words))})")
    return "".join(texts)
