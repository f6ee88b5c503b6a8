"""Make Python import a project's own packages from its snapshot, also if they are installed in editable mode.

An editable install points at the project, and the environment is shared, so it must not be changed. Instead, the job's
PYTHONPATH begins with a `sitecustomize` module. Python runs that after it has read the environment's .pth files, so it
works for whichever environment the command activates, and it keeps the order of sys.path.
"""

# This runs in the job's own Python, which may be much older than gpulayer's.
_SOURCE = """\
# Written by gpulayer run --snapshot: import the project's packages from this snapshot.
import os
import sys

PROJECT = {project}
SNAPSHOT = {snapshot}


def in_snapshot(path):
    real = os.path.realpath(path) if os.path.isabs(path) else ""
    if not (real + "/").startswith(PROJECT + "/") or real.startswith(PROJECT + "/.gpulayer/"):
        return path
    copy = SNAPSHOT + real[len(PROJECT):]
    is_copied = os.path.realpath(copy) == copy and (os.path.exists(copy) or os.path.exists(copy + ".py"))
    return copy if is_copied else path


def removed_directories():
    # Python has skipped these lines of .pth files, because the project no longer has their directories.
    for site in [each for each in sys.path if each.endswith("-packages") and os.path.isdir(each)]:
        for name in sorted(each for each in os.listdir(site) if each.endswith(".pth")):
            try:
                with open(os.path.join(site, name)) as file:
                    lines = file.read().splitlines()
            except (EnvironmentError, ValueError):
                continue
            for line in lines:
                if line.startswith("/") and not os.path.exists(line) and in_snapshot(line) != line:
                    yield line


def redirect():
    sys.path[:] = [in_snapshot(each) for each in sys.path + list(removed_directories())]
    for name, module in list(sys.modules.items()):
        tables = []
        if name.startswith("__editable__"):  # setuptools
            tables = [getattr(module, "MAPPING", {{}}), getattr(module, "NAMESPACES", {{}})]
        elif name == "editables.redirector":  # Hatch and PDM
            tables = [getattr(module.RedirectingFinder, "_redirections", {{}})]
        for table in tables:
            for key, value in list(table.items()):
                table[key] = [in_snapshot(each) for each in value] if isinstance(value, list) else in_snapshot(value)


def run_next_sitecustomize():
    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [each for each in sys.path if each != here]
    own = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError:
        pass
    finally:
        sys.modules.setdefault("sitecustomize", own)


try:
    run_next_sitecustomize()
finally:
    redirect()
"""


def hook_source(project: str, snapshot: str) -> str:
    return _SOURCE.format(project=ascii(project), snapshot=ascii(snapshot))
