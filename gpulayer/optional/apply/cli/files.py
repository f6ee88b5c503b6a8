"""Find the TOML files of a description, merge their objects, and point errors to a file, line and key."""

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, NamedTuple

from gpulayer.files.text import read_text
from gpulayer.files.toml import TomlFile, line_of, parse_toml
from gpulayer.files.transfers.environments import is_environment
from gpulayer.model.access.owners import OWNER_PATTERN
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.jobs.services.check import OPTIONS as CHECK_OPTIONS
from gpulayer.model.state.applied_set import MEMBERS_MAX
from gpulayer.wire.api.fields import BODY_BYTES_MAX, nearest

SECTIONS = ("limits", "quotas", "teams", "notifications", "services", "models", "schedules", "routes")
FILES_MAX = 5000
WHOSE = ("owner", "user")
_SETTINGS = ("set", *WHOSE)
_TOP_LEVEL = (*_SETTINGS, "policy", *SECTIONS)
# Twice the JSON that one apply takes, which leaves room for comments.
_TEXT_CHARS_MAX = 2 * BODY_BYTES_MAX
_OBJECT_HEADER = re.compile(rf"^\[(?:{'|'.join(SECTIONS)})\.[\w-]+\]", re.MULTILINE)
# One of these keys shows that a table is ours, and not a part of some program's configuration.
_OWN_KEYS = frozenset(("command", "image", "source", "targets"))
_TEAM_KEYS = frozenset(("members", "nodes"))


class DescribedObject(NamedTuple):
    """One object of a description."""

    file: str
    text: str
    keys: tuple[str, ...]
    """Its place in the file, such as ("services", "web")."""
    value: Any

    @property
    def path(self) -> str:
        """Its place in the API's description, in which a model is a service."""
        return ".".join(("services" if self.keys[0] == "models" else self.keys[0], *self.keys[1:]))

    def located(self, error: GpulayerError, key: str = "") -> GpulayerError:
        """Put the place before an error's message. `key` may be spelled as in JSON."""
        found = _key_at_fault(self.value, key) if isinstance(self.value, dict) else ()
        keys = (*self.keys, *found)
        # The place already names the file and the key, with which many messages begin.
        message = error.message.removeprefix(f"{self.file}: ")
        for name in (key, *found):
            message = message.removeprefix(f"{name}: ")
        error.message = f"{self.file}:{line_of(self.text, keys)}: {'.'.join(keys):.200}: {message}"
        error.args, error.field = (error.message,), ".".join(keys)
        return error

    @contextmanager
    def blamed(self) -> Iterator[None]:
        try:
            yield
        except GpulayerError as error:
            raise self.located(error, error.field or "") from None


def _key_at_fault(table: Mapping[str, Any], field: str) -> tuple[str, ...]:
    """Return the key that an error's `field` means, as the table spells it. A nested key follows its table's."""
    outer, _, inner = re.sub(r"\[\d+\]", "", field.lstrip("-")).partition(".")
    if outer == "check" and not inner:
        inner = "path"  # the option --check
    if found := _written("targets" if outer == "weight" else outer, table):
        nested = _written(inner, table[found]) if isinstance(table[found], dict) else None
        return (found, nested) if nested else (found,)
    check = table["check"] if isinstance(table.get("check"), dict) else {}
    if outer in CHECK_OPTIONS.values() and (found := _written(outer.removeprefix("check-"), check)):
        return "check", found
    return ()


def _written(guess: str, table: Mapping[str, Any]) -> str | None:
    """Return the table's spelling of an option or a JSON key."""
    known = {each.replace("_", "-"): each for each in table}
    guess = re.sub(r"-(seconds|mib|utc)$", "", guess.replace("_", "-"))
    return next((known[each] for each in (guess, guess[:-1], f"{guess}s") if guess and each in known), None)


class Files(NamedTuple):
    """The files of one apply."""

    set_name: str
    entries: dict[str, DescribedObject]
    """By their paths."""
    is_named: bool
    """Whether they have the key `set`."""
    whose: dict[str, DescribedObject]
    """The key `owner` or `user`, if they have one at the top."""
    read: list[str]
    unread: list[str] | None
    """If one file is applied: the descriptions that lie beside it."""

    def located(self, error: GpulayerError) -> GpulayerError:
        """Put the place before the message of an error from the cluster, whose `field` begins with a path."""
        field = error.field or ""
        entries = self.entries | self.whose
        if paths := [each for each in entries if f"{field}.".startswith(f"{each}.")]:
            path = max(paths, key=len)
            return entries[path].located(error, field[len(path) + 1 :])
        error.message = f"{field}: {error.message}" if "." in field else error.message
        return error

    def label_of(self, path: str) -> str:
        """Return an object's path as the files spell it, in which a model is not a service."""
        return ".".join(self.entries[path].keys) if path in self.entries else path


def read_entries(path: str, *, prune: bool = False) -> Files:
    entries: dict[str, DescribedObject] = {}
    texts = _texts_of(path)
    for name, text in texts.items():
        for entry in _entries_of(name, parse_toml(name, text)):
            first = entries.setdefault(entry.path, entry)
            if first is not entry and (entry.path not in _SETTINGS or first.value != entry.value):
                place = f"{first.file}:{line_of(first.text, first.keys)}"
                raise entry.located(InvalidRequest(f"is also defined at {place}", hint="remove one of them"))
        if len(entries) - sum(key in entries for key in _SETTINGS) > MEMBERS_MAX:
            raise too_large(f"{path} describes more than {MEMBERS_MAX} objects")
    named = entries.pop("set", None)
    whose = {key: _checked_owner(entries.pop(key)) for key in WHOSE if key in entries}
    if prune and not entries and named is None:  # such as the file that a failed `gpulayer export > FILE` leaves
        hint = 'to remove all that a set has created, apply a file with only set = "NAME"'
        raise InvalidRequest(f"{path} describes nothing, so --prune would remove the whole set", hint=hint)
    unread = None if os.path.isdir(path) else _descriptions_beside(path)
    return Files(_set_name(path, named), entries, named is not None, whose, list(texts), unread)


def _texts_of(path: str) -> dict[str, str]:
    """Read the files, and refuse what is too large before the time for parsing it is spent."""
    texts = {}
    size = 0
    headers = 0
    for name in _files_of(path):
        text = texts[name] = read_text(name, "file")
        if (size := size + len(text)) > _TEXT_CHARS_MAX:
            raise too_large(f"{path} has more than {_TEXT_CHARS_MAX // 2**20} MiB of text")
        if (headers := headers + len(_OBJECT_HEADER.findall(text))) > MEMBERS_MAX:
            raise too_large(f"{path} describes more than {MEMBERS_MAX} objects")
    return texts


def too_large(problem: str) -> InvalidRequest:
    hint = "divide the files among several directories, each with a set of its own"
    return InvalidRequest(f"{problem}, which is the limit for one apply", hint=hint)


def _set_name(path: str, named: DescribedObject | None) -> str:
    if named is None:
        stem = os.path.basename(os.path.abspath(path)).removesuffix(".toml")
        return re.sub(r"[^A-Za-z0-9_.-]", "-", stem)[:63] or "default"
    if not isinstance(named.value, str) or not re.fullmatch(r"[A-Za-z0-9_.-]{1,63}", named.value):
        raise named.located(InvalidRequest("is not a name", hint="use up to 63 letters, digits, dots, - and _"))
    return named.value


def _checked_owner(entry: DescribedObject) -> DescribedObject:
    if not isinstance(entry.value, str) or not OWNER_PATTERN.fullmatch(entry.value):
        raise entry.located(InvalidRequest("is not a name", hint="use the name of a user, such as alice"))
    return entry


def _descriptions_beside(path: str) -> list[str]:
    """Return the other files of a file's directory that `apply` could read. It may be any directory, such as /tmp."""
    try:
        names = _files_of(os.path.dirname(path) or os.curdir)
    except InvalidRequest:
        return []
    return [
        name for name, _ in _descriptions(each for each in names if os.path.basename(each) != os.path.basename(path))
    ]


def descriptions_below(path: str, set_name: str) -> list[str]:
    """Return the descriptions in subdirectories, which `apply` does not read, unless they name another set."""
    top = path if os.path.isdir(path) else os.path.dirname(path) or os.curdir
    names: list[str] = []
    for directory, below, files in islice(os.walk(top), FILES_MAX):
        below[:] = [each for each in below if each[0] != "." and not is_environment(os.path.join(directory, each))]
        if directory != top:
            names += [os.path.join(directory, each) for each in sorted(files) if each.lower().endswith(".toml")]
    found = dict(_descriptions(names))
    of_others = {os.path.dirname(name) for name, named in found.items() if named not in (None, set_name)}
    return sorted(name for name in found if os.path.dirname(name) not in of_others)


def _descriptions(names: Iterable[str]) -> Iterator[tuple[str, object]]:
    """Yield the files that `apply` could read, each with the set that it names, or None."""
    size = 0
    for name in filter(os.path.isfile, names):
        with suppress(InvalidRequest):
            text = read_text(name, "file")
            if (size := size + len(text)) > _TEXT_CHARS_MAX:
                break
            entries = list(_entries_of(name, parse_toml(name, text)))
            tables = (each.value for each in entries if each.keys[0] in ("services", "models", "schedules", "routes"))
            teams = (each.value for each in entries if each.keys[0] == "teams")
            has_foreign_team = not all(_TEAM_KEYS.issuperset(each) for each in teams)
            if entries and not has_foreign_team and not any(_OWN_KEYS.isdisjoint(each) for each in tables):
                yield name, next((each.value for each in entries if each.path == "set"), None)


def _files_of(path: str) -> list[str]:
    """A directory's subdirectories are left out: they hold bundles, which have TOML files of their own."""
    if not os.path.isdir(path):
        return [path]
    try:
        names = sorted(each for each in os.listdir(path) if each.lower().endswith(".toml") and not each.startswith("."))
    except OSError as error:
        raise InvalidRequest(f"cannot list {path}: {error.strerror}", hint="check its permissions") from None
    names = [each for each in names if each != "pyproject.toml"]
    if not 0 < len(names) <= FILES_MAX:
        problem = f"{path} has {len(names) or 'no'} .toml files"
        raise InvalidRequest(problem, hint=f"name a directory with 1 to {FILES_MAX}; subdirectories are not read")
    return [os.path.normpath(os.path.join(path, each)) for each in names]


def _entries_of(name: str, file: TomlFile) -> Iterator[DescribedObject]:
    for key, value in file.table.items():
        whole = DescribedObject(name, file.text, (key,), value)
        if key not in _TOP_LEVEL:
            is_job = "command" in file.table or "image" in file.table
            hint = "put a job's keys below [services.NAME] or [schedules.NAME]" if is_job else nearest(key, _TOP_LEVEL)
            raise whole.located(InvalidRequest("unknown key", hint=hint))
        if key not in _SETTINGS and not isinstance(value, dict):
            header = f"[{key}]" if key in ("policy", "quotas") else f"[{key}.NAME]"
            raise whole.located(InvalidRequest("is not a table", hint=f"write it as {header}"))
        if key not in SECTIONS:
            yield whole
            continue
        for label, each in value.items():
            entry = DescribedObject(name, file.text, (key, label), each)
            if isinstance(each, dict) == (key == "quotas"):
                problem = "is not a number" if key == "quotas" else "is not a table"
                hint = 'quote a name with a dot, as in "a.b" = 4' if key == "quotas" else f"put it below [{key}.NAME]"
                raise entry.located(InvalidRequest(problem, hint=hint))
            yield entry
