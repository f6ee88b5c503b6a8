"""Drive a stateful service named `db` through the command line."""

import re
import shlex

IDLE = ["sh", "-c", "echo started >> starts; exec sleep 300"]


def ok(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done


def submit(node, command, *options):
    return ok(node, "submit", "--service", "--stateful", "--no-port", "--name", "db", *options, "--", *command)


def run(node, line):
    return ok(node, "job", "exec", "db", "--", "sh", "-c", line).stdout


def advice(text, words="", **placeholders):
    """Return the arguments of the first command in `text` that has these words."""
    command = next(each for each in re.findall(r"gpulayer ([^;`\n]+)", text) if words in each)
    return [str(placeholders.get(word, word)) for word in shlex.split(command)]
