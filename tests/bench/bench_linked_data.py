"""Measure what the lists of linked files add to a snapshot: `python -m tests.bench.bench_linked_data`.

The project has 5,000 files, a .venv, a million empty images and data/train.txt. The latest release, which lists
nothing, runs in the same rounds. Then a job is queued, train.txt is edited, and the job must name it.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.bench.bench_cli import measure, show
from tests.bench.beside import sources
from tests.integration.daemon import Daemon
from tests.integration.run.repository import commit, write

RATIO_MAX = 1.5
# Where image number {0} lies. {1} is its class.
LAYOUTS = {
    "nested": "data/images/{0}.jpg",
    "classes": "data/images/{1}/{0}.jpg",
    "beside": "images/{0}.jpg",
    "flat": "data/{0}.jpg",
}


def make_project(directory, files, images, layout):
    code = {f"package{index // 50}/module{index}.py": f"{index:4095}\n" for index in range(files)}
    code["pyproject.toml"] = '[tool.gpulayer]\nlinks = ["data", "image*"]\n'
    commit(directory, code | {".gitignore": "data/\nimages/\n.venv/\n"})
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / ".venv"], check=True)
    write(directory, {f".venv/lib/package{index // 50}/module{index}.py": "" for index in range(files)})
    write(directory, {"data/train.txt": "first\n"})
    for index in range(images):
        path = directory / LAYOUTS[layout].format(index, index % 1000)
        if index < 1000:
            path.parent.mkdir(parents=True, exist_ok=True)
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT))
    os.sync()


def warnings_after_an_edit(project, gpulayer, env):
    def call(*arguments):
        return subprocess.run([*gpulayer, *arguments], env=env, check=True, capture_output=True, text=True).stdout

    job = call("run", "--detach", "--snapshot", "--begin", "+5s", "true").strip()
    write(project, {"data/train.txt": "second\n"})
    return [each["text"] for each in json.loads(call("job", "wait", "--json", job))["warnings"]]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=5000)
    parser.add_argument("--images", type=int, default=1_000_000)
    parser.add_argument("--layout", choices=LAYOUTS, default="nested")
    parser.add_argument("--runs", type=int, default=20)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="gpulayer-bench-") as home, sources(None) as both:
        project = Path(home, "project")
        make_project(project, options.files, options.images, options.layout)
        os.chdir(project)
        env = os.environ | {"XDG_CONFIG_HOME": f"{home}/config", "PYTHONDONTWRITEBYTECODE": ""}
        daemons = []
        commands = {}
        try:
            for source in both:
                python = source.command
                daemons.append(Daemon(Path(home, source.label), command=python).start())
                gpulayer = ["env", f"GPULAYER_DATA_DIR={daemons[-1].data_dir}", *python]
                commands[f"{source.label}: run --snapshot true"] = [*gpulayer, "run", "--snapshot", "true"]
            taken = measure(commands, options.runs, env)
            warnings = warnings_after_an_edit(project, gpulayer, env)
        finally:
            for daemon in daemons:
                daemon.end()
    show(taken, options.runs)
    before, now = map(statistics.median, taken.values())
    is_named = any("data/train.txt" in text for text in warnings)
    print(f"it takes {now / before:.2f} times as long as the release; the limit is {RATIO_MAX}")
    print(f"the edit of data/train.txt is {'named' if is_named else 'NOT named'}: {warnings}")
    sys.exit(0 if is_named and now <= RATIO_MAX * before else 1)


if __name__ == "__main__":
    main()
