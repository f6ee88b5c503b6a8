"""Find a command's program as a shell does, and the other files that executing it takes."""

import os

from gpulayer.model.errors import InvalidRequest

NOT_FOUND = "command_not_found"
NOT_EXECUTABLE = "command_not_executable"
_FIRST_LINE_BYTES_MAX = 256


def which(name: str, path: str, directory: str = os.curdir) -> str | None:
    """Search `path`, whose relative entries begin at `directory`. shutil.which would take 8 ms to import."""
    for entry in path.split(os.pathsep):
        candidate = os.path.join(directory, entry, name)
        if _is_program(candidate):
            return os.path.abspath(candidate)
    return None


def files_to_execute(name: str, directory: str, path: str) -> list[str]:
    """Return the program and its interpreter, and where their links lead. Raises InvalidRequest."""
    program = os.path.join(directory, name) if "/" in name else which(name, path, directory)
    if program is None or not os.path.exists(program):
        raise _not_found(name, directory)
    if not _is_program(program):
        hint = "make it so with chmod +x, or name its interpreter first"
        raise InvalidRequest(f"{name} is not an executable file", hint=hint, code=NOT_EXECUTABLE)
    files = [program]
    if interpreter := _interpreter(program, directory, path):
        files.append(interpreter)
    # The python of a virtual environment may lead to another version on another host.
    return list(dict.fromkeys([*files, *map(os.path.realpath, files)]))


def _not_found(name: str, directory: str) -> InvalidRequest:
    first_word = "".join(name.split()[:1])  # the rest may be a secret
    if first_word != name:
        message = f"{first_word} …: command not found"
        return InvalidRequest(message, hint="pass each argument separately, or use sh -c '…'", code=NOT_FOUND)
    if os.path.isfile(os.path.join(directory, name)):
        hint = f"write python {name}" if name.endswith(".py") else f"write ./{name}"
    else:
        hint = "check its spelling, or activate its environment; an alias, a function or a builtin is not a program"
    return InvalidRequest(f"{name}: command not found", hint=hint, code=NOT_FOUND)


def _is_program(path: str) -> bool:
    return os.path.isfile(path) and os.access(path, os.X_OK)


def _interpreter(program: str, directory: str, path: str) -> str | None:
    try:
        with open(program, "rb") as file:
            line = file.readline(_FIRST_LINE_BYTES_MAX)
    except OSError:
        return None
    words = os.fsdecode(line[2:]).split() if line.startswith(b"#!") else []
    if len(words) > 1 and os.path.basename(words[0]) == "env":
        return which(words[1], path, directory)
    return which(words[0], "", directory) if words else None
