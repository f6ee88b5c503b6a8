"""Show the tree of each construct of a bash script, and the line at which a broken script is unreadable."""

import pytest

from gpulayer.core.replica.shell_syntax import Unreadable, parse, unquoted
from tests.core.case_texts import check_cases

COMMANDS = [
    "a; b & c # note",
    "a && b || c",
    "a | b |& c",
    "(a) > f; { b; } 2> g < h",
    "! a",
    "time -p a",
    "f() { a; }",
    "function f { a; }",
    "if a; then b; elif c; then d; else e; fi",
    "while a; do b; done",
    "until a\ndo b\ndone",
    "for x in 1 2 ; do a; done",
    "for x; do a; done",
    "for x\nin 1\ndo a\ndone",
    "for (( i = 0; i < 2; i++ )) ; do a; done",
    "for ((;;)) { a; }",
    "case $x in\n (p | q) a ;;\n r) b ;& *) c ;;& esac; d",
    "[[ a < b &&\n c ]]",
    "((x + (1)))",
    "((a); b)",
    "a > o >> p 2> e >&2 &> q < i",
    "a <<< text",
    "a <(b) >(c)",
    'a <<E\n$x \\$y \\" "\nE\nb',
    "a <<'E'\n$x\nE\nb",
    "a <<-E\nx\n\tE\nb",
    "a <<E\nno end",
    "x=(\n1\n2) y+=()",
]
WORDS = [
    "'a b'$'c'''",
    '""',
    '"a\\\nb\\"\\n$x"',
    "a\\ b\\\nc",
    "$1$@$",
    "${x}",
    '"${x:-a b}"',
    "${#x}",
    "${x[@]}",
    "${x%.*}",
    "$(a)",
    "`a \\$x`",
    "$((1 + 2))",
    "$((a); b)",
    "!(a|b)",
    "a}",
    "x=(1 '2')",
]


def test_each_construct_has_its_tree(snapshot):
    check_cases(snapshot, {repr(text): parse(text) for text in COMMANDS})


def test_a_word_is_split_into_texts_and_expansions(snapshot):
    words = {text: parse(f"a {text}")[0].words[1] for text in WORDS}
    check_cases(snapshot, {repr(text): [word, repr(unquoted(word))] for text, word in words.items()})


@pytest.mark.parametrize(
    "text",
    [
        "a 'b",
        'a "b\nc',
        "a `b",
        "a $(b",
        "a ${b",
        "fi",
        "if a; then b",
        "a &&",
        "a >",
        "a !(b",
        "[[ a",
        "{ " * 70 + "a" + "; }" * 70,
        "a && " * 70 + "a",
    ],
    ids=lambda text: text[:12],
)
def test_a_broken_script_is_unreadable_at_its_line(text):
    with pytest.raises(Unreadable) as caught:
        parse(f"true\n{text}", first_line=10)
    assert caught.value.line == 11


def test_a_long_flat_script_is_not_too_deep():
    assert len(parse("a $x\n" * 100)) == 100
