"""Check the documentation: links, commands, code tables and line lengths, and that nothing local is committed."""

import ast
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from gpulayer.model.errors import BY_CODE
from gpulayer.model.reasons.catalog import KINDS
from gpulayer.node import config_sources
from gpulayer.runtime.accelerators import declared
from gpulayer.wire.api.errors import _STATUS_OF_CODE
from tests.house import references

ROOT = Path(__file__).parents[2]
DECISIONS = ROOT / "docs/contributing/decisions"
TOP_LEVEL = {"gpulayer", "tests", "executable", "fuzz", "docs", "examples", ".ci", ".gitignore", "pyproject.toml"} | {
    ".github",
    ".python-version",
    "deploy",
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "LICENSE",
    "zensical.toml",
}
# The brackets keep this file from matching itself.
NOT_TO_BE_COMMITTED = re.compile(
    r"/wo[r]k/(?:main|shared)|/fa[r]m/|/ro[o]t/|py[p]i\.org|python[h]osted|npm[j]s|deb\.deb[i]an"
)


def documents() -> list[Path]:
    patterns = ("*.md", "docs/**/*.md", "fuzz/**/*.md", "tests/README.md")
    return [path for pattern in patterns for path in sorted(ROOT.glob(pattern))]


def files_of_the_repository() -> list[Path]:
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"],
        cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    if listed.returncode != 0:
        pytest.skip("not a git work tree")
    return [path for name in listed.stdout.split("\0") if name and (path := ROOT / name).is_file()]


def prose_of(document: Path) -> str:
    """Return a document without its code blocks."""
    return re.sub(r"^```.*?^```", "", document.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors_of(document: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", prose_of(document), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_link_leads_to_a_file_and_a_heading() -> None:
    anchors = {document.resolve(): anchors_of(document) for document in documents()}
    broken = []
    for document in documents():
        for target in re.findall(r"\]\(([^)\s]+)\)", document.read_text()):
            name, _, anchor = target.partition("#")
            path = (document.parent / name if name else document).resolve()
            if "://" not in target and (not path.exists() or (anchor and anchor not in anchors[path])):
                broken.append(f"{document.relative_to(ROOT)}: {target}")
    assert not broken


def test_no_prose_line_exceeds_120_columns() -> None:
    assert not [
        f"{document.relative_to(ROOT)}: {line[:60]}"
        for document in documents()
        for line in prose_of(document).splitlines()
        if len(line) > 120 and not line.startswith("|")
    ]


def test_the_sites_navigation_lists_every_page() -> None:
    pages = [str(page.relative_to(ROOT / "docs")) for page in (ROOT / "docs").glob("*/*.md")]
    site = (ROOT / "zensical.toml").read_text()
    assert not [page for page in pages if f'"{page}"' not in site]


def test_the_readme_of_the_tests_names_every_folder():
    text = (ROOT / "tests/README.md").read_text()
    assert not {path.parent.name for path in ROOT.glob("tests/*/*.py") if f"`{path.parent.name}/`" not in text}


def test_every_source_path_in_the_documents_exists() -> None:
    assert not [
        f"{document.relative_to(ROOT)}: {path}"
        for document in documents()
        for path in re.findall(r"`(\w+/[\w/]+\.py)`", prose_of(document))
        if not (ROOT / path).exists() and not (ROOT / "gpulayer" / path).exists()
    ]


def test_no_document_is_empty() -> None:
    assert not [document.name for document in documents() if len(document.read_text().split()) < 30]


def commands_in(document: Path) -> set[tuple[str, ...]]:
    """Return the arguments after `gpulayer` in code blocks and code spans."""
    text = document.read_text()
    # Match every fence, including skipped ones, so that a closing fence never opens a block.
    fenced = re.findall(r"^```(\w*)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    blocks = [block for language, block in fenced if language in ("", "sh", "console")]
    spans = re.findall(r"`([^`\n]+)`", prose_of(document))
    code = re.findall(r"(?:^|[\s/;&|(])gpulayer ([a-z].*)$", "\n".join([*blocks, *spans]), re.MULTILINE)
    return {tuple(re.findall(r"[^\s`;]+", words)) for words in code}


def test_every_command_in_the_documents_exists() -> None:
    from gpulayer.cli.app import make_app

    app = make_app()

    unknown = []
    for document in documents():
        for words in commands_in(document):
            named, apps, rest = app.parse_commands(list(words))
            # A group (`job`, `token`) does nothing by itself: what follows it must be one of its commands.
            if not named or (apps[-1].default_command is None and rest and re.match(r"[a-z]", rest[0])):
                unknown.append(f"{document.relative_to(ROOT)}: gpulayer {' '.join(words)}")
    assert not unknown


@pytest.mark.parametrize("page", references.PAGES, ids=lambda page: page.name)
def test_the_generated_references_are_current(page: Path) -> None:
    assert page.read_text() == references.PAGES[page](), f"run {references.COMMAND}"


def test_the_configuration_page_lists_every_key() -> None:
    tables = {table: keys for table, keys in config_sources._KNOWN.items() if isinstance(keys, dict)}
    keys = {f"{table}.{key}" for table in tables for key in tables[table]} | (
        config_sources._KNOWN.keys() - tables.keys()
    )
    keys |= {f"accelerators.{key}" for key in declared.KEYS}
    listed = re.findall(r"^\| `\[*([\w.]+)\]*` \|", (references.DOCS / "configuration.md").read_text(), re.MULTILINE)
    assert not keys - set(listed)


def codes_listed_under(heading: str) -> set[str]:
    """Return the codes in the first table column of one section of the troubleshooting page."""
    section = (ROOT / "docs/operate/troubleshooting.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return set(re.findall(r"`(\w+)`", "".join(re.findall(r"^\| ([^|]+)", section, re.MULTILINE))))


def test_every_error_code_is_listed() -> None:
    """Codes that reach an error through a variable are found only if they have an HTTP status of their own."""
    classes = {kind.__name__ for kind in BY_CODE.values()}
    codes = set(_STATUS_OF_CODE)
    for path in (ROOT / "gpulayer").rglob("*.py"):
        source = path.read_text()
        codes.update(re.findall(r'default_code\b.* = "(\w+)"', source))
        if "gpulayer.model.errors" not in source or 'code="' not in source:
            continue
        for call in ast.walk(ast.parse(source)):
            if isinstance(call, ast.Call) and getattr(call.func, "id", "") in classes:
                values = [keyword.value for keyword in call.keywords if keyword.arg == "code"]
                codes.update(value.value for value in values if isinstance(value, ast.Constant))
    assert not codes - codes_listed_under("Error codes") - KINDS.keys()


def test_every_dependency_is_in_its_decision_record() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    names = {re.split(r"[^\w-]", requirement)[0] for group in groups for requirement in group}
    assert not names - set(re.findall(r"[\w-]+", next(DECISIONS.glob("0003-*")).read_text()))


def test_decisions_are_numbered_and_listed() -> None:
    records = sorted(path.name for path in DECISIONS.glob("[0-9]*.md"))
    assert [name[:4] for name in records] == [f"{number:04d}" for number in range(1, len(records) + 1)]
    listed = (DECISIONS / "README.md").read_text()
    for name in records:
        assert f"]({name})" in listed, f"{name} is not in docs/contributing/decisions/README.md"
        assert (DECISIONS / name).read_text().startswith(f"# {name[:4]} "), f"{name} begins with its number"


def texts() -> list[Path]:
    code = [path for path in files_of_the_repository() if path.suffix in {".py", ".c", ".toml"} or path.name == "run"]
    return [*code, *documents()]


def test_every_document_that_is_named_is_there() -> None:
    """Code names a page by its path, such as docs/operate/install.md, and never by a section number."""
    missing = []
    for path in texts():
        text = path.read_text()
        # The generators write links that are relative to their pages.
        is_generator = path.name in ("references.py", "python_reference.py", "manual_page.py")
        folder = references.DOCS if is_generator else path.parent if path.suffix == ".md" else ROOT / "docs"
        for name, section in re.findall(r"(?<![\w*./-])([\w./-]+\.md)\b( §)?", text):
            is_there = (ROOT / name).is_file() or (folder / name).is_file() or name.endswith("SKILL.md")
            # A path that is built from parts (`ROOT / "docs/reference/cli.md"`) fails when it is opened.
            if section or not (is_there or f'/ "{name}"' in text):
                missing.append(f"{path.relative_to(ROOT)}: {name}{section}")
    assert not missing


def test_no_sentence_leans_on_a_number_that_is_explained_nowhere() -> None:
    """Only the guarantees P1, P2, … of docs/contributing/architecture.md may be cited by number."""
    architecture = (ROOT / "docs/contributing/architecture.md").read_text()
    promises = set(re.findall(r"^- \*\*(P\d+)\*\* ", architecture, re.MULTILINE))
    unknown = []
    for path in texts():
        named = re.findall(r"\b(?:T\d\d+|P\d\d?)\b", path.read_text())
        unknown += [f"{path.relative_to(ROOT)}: {name}" for name in named if name not in promises]
    assert promises
    assert not unknown


def test_words_of_the_glossary_are_in_alphabetical_order_and_once_each() -> None:
    words = re.findall(r"^\| \*\*(.+?)\*\* \|", (ROOT / "docs/reference/glossary.md").read_text(), re.MULTILINE)
    assert words == sorted(set(words), key=lambda word: word.lower().replace("-", ""))


def test_the_top_level_holds_only_what_belongs_there() -> None:
    assert {path.relative_to(ROOT).parts[0] for path in files_of_the_repository()} <= TOP_LEVEL


def test_nothing_of_one_machine_is_committed() -> None:
    found = []
    for path in files_of_the_repository():
        try:
            text = path.read_text()
        except UnicodeDecodeError:
            continue
        found += [
            f"{path.relative_to(ROOT)}:{number}: {line.strip()[:100]}"
            for number, line in enumerate(text.splitlines(), 1)
            if NOT_TO_BE_COMMITTED.search(line)
        ]
    assert not found, "\n".join(found)


def test_the_executable_has_the_versions_that_the_gate_tests() -> None:
    tested, built = (
        dict(re.findall(r"^(\S+)==(\S+)", (ROOT / directory / "requirements.txt").read_text(), re.MULTILINE))
        for directory in (".ci", "executable")
    )
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for name in (Requirement(line).name for line in project["dependencies"]):
        assert built.get(name) == tested[name], "run .ci/run lock"


def test_the_lock_pins_every_package_that_the_gate_installs() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    pins = dict(re.findall(r"^(\S+)==(\S+)", (ROOT / ".ci/requirements.txt").read_text(), re.MULTILINE))
    wanted = map(Requirement, [*project["dependencies"], *project["optional-dependencies"]["dev"]])
    unlocked = [each for each in wanted if each.name not in pins or pins[each.name] not in each.specifier]
    assert not unlocked, "run .ci/run lock"
