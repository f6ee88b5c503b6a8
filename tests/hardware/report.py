"""The report: the host, and the last result of each case. It is written again whenever a case has news."""

import json
from collections import Counter
from dataclasses import asdict, dataclass, field

FAILURE_CHARACTERS_MAX = 1500


@dataclass
class Result:
    about: str
    outcome: str = "running"
    """In the end `passed`, `failed`, `not judged` or `skipped`. It stays `running` if the host was lost meanwhile."""
    seconds: float = 0
    figures: dict = field(default_factory=dict)
    failures: list = field(default_factory=list)
    not_judged: list = field(default_factory=list)
    """The claims that only a real card can show."""
    lacks: str = ""

    def take(self, kind, text, value):
        match kind:
            case "figure":
                self.figures[text] = value
            case "failure":
                self.failures.append(text[-FAILURE_CHARACTERS_MAX:])
            case "unjudged":
                self.not_judged.append(text)
            case "skip":
                self.lacks = text

    def end(self, seconds):
        self.seconds = round(seconds, 1)
        if self.failures:
            self.outcome = "failed"
        elif self.lacks:
            self.outcome = "skipped"
        elif self.not_judged:
            self.outcome = "not judged"
        else:
            self.outcome = "passed"

    def lines(self):
        yield from (f"{name}: {value}" for name, value in self.figures.items())
        yield from (f"FAILED: {each}" for each in self.failures)
        yield from (f"not judged: {each}" for each in self.not_judged)
        if self.lacks:
            yield f"needs {self.lacks}"


class Report:
    def __init__(self, directory, host):
        self.directory = directory.resolve()
        self.path = self.directory / "report.json"
        (self.directory / "logs").mkdir(parents=True, exist_ok=True)
        (self.directory / "host.json").write_text(json.dumps(host.for_engine(), indent=1))
        self._content = {"host": host.described(), "cases": {}}
        # A kit's parts arrive one by one, and each run adds to the report. Other code or another card begins anew.
        if self.path.exists():
            earlier = json.loads(self.path.read_text())
            if all(earlier["host"][key] == self._content["host"][key] for key in ("commit", "cards")):
                self._content["cases"] = earlier["cases"]

    def log_of(self, name):
        return self.directory / "logs" / f"{name}.log"

    def put(self, name, result):
        self._content["cases"][name] = asdict(result)
        new = self.path.with_suffix(".new")
        new.write_text(json.dumps(self._content, indent=1) + "\n")
        new.replace(self.path)

    @staticmethod
    def totals(outcomes):
        return ", ".join(f"{count} {outcome}" for outcome, count in Counter(outcomes).items())
