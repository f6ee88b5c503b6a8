"""Run the examples of docs/reference/http-api.md as one shell session, and compare the responses with the page."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from tests.api.conftest import Daemon

DOCUMENT = Path(__file__).parents[2] / "docs/reference/http-api.md"
EXAMPLE = re.compile(r"^```sh\n(.*?)^```\n\n```json\n(.*?)^```", re.MULTILINE | re.DOTALL)
BETWEEN = "--- the next example ---"
ELLIPSIS = "…"


def documents(text: str) -> list[Any]:
    """Parse consecutive JSON documents, regardless of line breaks."""
    found, decoder = [], json.JSONDecoder()
    text = text.strip()
    while text:
        document, end = decoder.raw_decode(text)
        found.append(document)
        text = text[end:].lstrip()
    return found


def differences(shown: Any, found: Any, where: str) -> list[str]:
    """Compare keys and value types. An ellipsis key stands for any further keys."""
    if isinstance(shown, dict) and isinstance(found, dict):
        missing = {key for key in shown if key != ELLIPSIS} ^ set(found)
        if ELLIPSIS in shown:
            missing -= set(found)
        wrong = [f"{where}: {key} is only in one of them" for key in sorted(missing)]
        return wrong + [
            each for key in shown if key in found for each in differences(shown[key], found[key], f"{where}.{key}")
        ]
    if isinstance(shown, list) and isinstance(found, list):
        return [
            each for one, other in zip(shown, found, strict=False) for each in differences(one, other, f"{where}[]")
        ]
    kinds = (dict, list, str, bool, int | float, type(None))
    is_same = any(isinstance(shown, kind) and isinstance(found, kind) for kind in kinds)
    return [] if is_same else [f"{where}: {shown!r} is shown, {found!r} is answered"]


@pytest.mark.full
def test_every_example_runs_and_answers_what_is_shown(daemon: Daemon, tmp_path: Path) -> None:
    if shutil.which("curl") is None:
        pytest.skip("there is no curl here")
    examples = EXAMPLE.findall(DOCUMENT.read_text())
    assert len(examples) > 6
    # End each response with a newline.
    script = 'set -eu\ncurl() { command curl "$@"; code=$?; echo; return $code; }\n'
    script += f"echo '{BETWEEN}'\n".join(code for code, _ in examples)
    environment = os.environ | {"GPULAYER_DATA_DIR": str(daemon.data_dir), "HOME": str(tmp_path)}
    done = subprocess.run(["sh", "-c", script], env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr
    for (code, shown), said in zip(examples, done.stdout.split(BETWEEN), strict=True):
        expected, found = documents(shown), documents(said)
        if "watch=1" in code and found and found[0]:
            expected = expected[1:]  # a replica was ready before the watch began
        assert len(found) >= len(expected), (code, said)
        for one, other in zip(expected, found, strict=False):
            assert differences(one, other, "answer") == [], (code, said)


def test_the_specification_that_is_shown_is_accepted(daemon: Daemon) -> None:
    (shown,) = re.findall(r"takes a specification:\n\n```json\n(.*?)```", DOCUMENT.read_text(), re.DOTALL)
    specification = json.loads(shown)
    assert daemon.ask("POST", "/v1/jobs?dry_run=1", specification).status == 200
