"""Take screenshots of every view of the web UI, as each role, at both widths and in both themes.

    python -m tests.ui.screenshots DIRECTORY [--seconds 75] [--stay]

It needs root. The cluster of example_cluster.py runs for `--seconds` first, so that the plots have data. `--stay` keeps
it running afterwards, and prints a link for an admin. docs/reference/overview.png is
alice-home-desktop-light.png.
"""

import argparse
import json
import signal
import time
from contextlib import suppress
from datetime import date, timedelta
from pathlib import Path

from tests.ui.browser import DESKTOP, PHONE, address_of, chromium, relay, watched_page
from tests.ui.example_cluster import example_cluster
from tests.ui.steps import say

STUDENT_VIEWS = {
    "home": "",
    "notebook": "/notebook",
    "notebook-job": "/jobs/notebook-alice",
    "jobs": "/jobs?state=mine",
    "queue": "/jobs?state=waiting",
    "waiting": "/jobs/pretrain",
    "failed": "/jobs/evaluate",
    "finished": "/jobs/train",
    "files": "/jobs/train/files?path=out",
    "logs": "/jobs/finetune/logs?q=loss",
    "results": "/results",
    "submit": "/submit",
    "models": "/models",
    "playground": "/models/playground?model=org/chat",
    "keys": "/models/keys",
    "usage": "/usage",
}
ADMIN_VIEWS = {
    "home": "",
    "jobs": "/jobs",
    "ended": "/jobs?state=ended",
    "service": "/jobs/llama-70b",
    "events": "/jobs/llama-70b/events",
    "revisions": "/jobs/llama-70b/revisions",
    "placement": "/jobs/pretrain/placement",
    "sweep": "/jobs/sweep",
    "finished-sweep": "/jobs/grid",
    "crashing": "/jobs/demo",
    "results": "/results",
    "nodes": "/nodes",
    "node": "/nodes/n3",
    "cluster": "/cluster",
    "people": "/people",
    "person": "/people/dave",
    "models": "/models",
    "model-starting": "/models/served/coder",
    "model-ready": "/models/served/chat",
    "keys": "/models/keys",
    "tokens": "/models/usage",
    "requests": "/models/requests",
}
LAST_MONTH = (date.today().replace(day=1) - timedelta(days=1)).strftime("%Y-%m")
# By person of the example cluster. Yara has done nothing yet, and Dave has spent his GPU-hours.
VIEWS = {
    "alice": STUDENT_VIEWS,
    "yara": {"home": "", "notebook": "/notebook", "results": "/results"},
    "dave": {"home": ""},
    "admin": ADMIN_VIEWS,
    "professor": {"home": "", "usage": f"/usage?month={LAST_MONTH}", "teams": f"/usage?by=team&month={LAST_MONTH}"},
    "visitor": {"playground": "/models/playground", "keys": "/models/keys", "tokens": "/models/usage"},
}
ANSWER = """## Reading a file

Use `pathlib`, as the [manual](https://example.com) says:

1. Make a **path**.
2. Read it.

```python
text = Path("notes.txt").read_text()
```

| method | returns |
| --- | --: |
| `read_text` | str |
"""
CALL = {"index": 0, "id": "a", "function": {"name": "get_weather", "arguments": '{"city": "Oslo"}'}}


def fill_in(page, name):
    """Use a view, so that it has something to show."""
    if name == "submit":
        page.get_by_label("Command", exact=True).fill("python train.py --epochs 30")
        page.get_by_label("GPUs", exact=True).fill("4")
    elif name == "playground":
        page.get_by_label("Add an image").set_input_files(Path(__file__).parents[2] / "docs/reference/overview.png")
        page.get_by_role("button", name="Remove").wait_for()
        say(
            page,
            json.dumps([{"reasoning": "The user wants to read a file."}, {"content": ANSWER, "tool_calls": [CALL]}]),
        )
    elif name == "keys":
        page.get_by_role("button", name="Create").click()


def each_view(lab, browser):
    """Yield a name and a page for the sign-in and for each view. Each is yielded at both widths and in both themes."""
    for person, views in VIEWS.items():
        with watched_page(browser) as page:
            page.goto(address_of(lab.node))
            if person == "alice":
                yield from each_look("sign-in", page)
            page.get_by_label("API token").fill(lab.tokens[person])
            page.keyboard.press("Enter")
            page.get_by_text("Live", exact=True).wait_for()
            for name, path in views.items():
                page.goto(address_of(lab.node) + path)
                fill_in(page, name)
                yield from each_look(f"{person}-{name}", page)


def each_look(name, page):
    page.wait_for_timeout(1500)
    for width, viewport in (("phone", PHONE), ("desktop", DESKTOP)):
        for theme in ("light", "dark"):
            page.set_viewport_size(viewport)
            page.emulate_media(color_scheme=theme)
            yield f"{name}-{width}-{theme}", page


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--seconds", type=float, default=75)
    parser.add_argument("--stay", action="store_true")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with example_cluster() as lab:
        time.sleep(options.seconds)
        with chromium() as browser:
            for name, page in each_view(lab, browser):
                page.screenshot(path=options.directory / f"{name}.png", full_page=True)
        if options.stay:
            with relay(lab.hosts[2]) as opened, suppress(KeyboardInterrupt):
                print(opened["link"], flush=True)
                signal.pause()


if __name__ == "__main__":
    main()
