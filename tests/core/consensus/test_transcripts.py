"""Stories of several machines that a person can read, compared to the letter.

A transcript is a file of commands, one a line, with what came of each indented below it. `#` begins a comment.
`pytest tests/core/consensus/test_transcripts.py --rewrite` writes the indented lines anew.

    disk n5 term 3 log 1 3      before `start`: what its disk holds; a log is the terms of its entries
    start 3 spare 1 led by n1   three voters, and a node that is none yet; a history in which n1 is elected first
    start 5 without n1 n4       these two are down; it ends where the first leader can commit, as with `led by`
    run 300ms                   time passes
    propose n1 x y              commands for n1
    read n2
    voters n1 n2 n4 learners n5
    transfer n2                 or, to whoever is best, `transfer`
    snapshot n1
    cut n1 n2 n3 | n3 n4 n5     who is in no common group cannot hear each other; who is in none, nobody
    heal
    crash n1                    what its disk has not finished is gone; `start n1` starts it again
    hang n1                     its disk; `unhang n1`
    pause n1                    its process; `resume n1`
    show                        all of them
"""

from collections.abc import Iterable
from itertools import groupby
from pathlib import Path

import pytest

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Entry
from gpulayer.core.consensus.messages import (
    ConfigWanted,
    ConsensusEffect,
    Declined,
    Proposed,
    ReadReady,
    RoleChanged,
    SendSnapshot,
)
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.ids import NodeId
from tests.core.consensus.world import Machine, World

TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))
SEEDS_MAX = 200
LINES_MAX = 200
"""Of one command: a story that nobody reads is none."""


class Told(World):
    """A world that says what a person wants to know of it."""

    def __init__(self, seed: int, count: int, spare: int) -> None:
        self.lines: list[str] = []
        self._roles: dict[NodeId, tuple[str, int, NodeId | None]] = {}
        self._terms: dict[NodeId, dict[int, int]] = {}
        self._bases: dict[NodeId, int] = {}
        self._configs: dict[NodeId, Config] = {}
        self._wants: dict[int, str] = {}
        super().__init__(seed, count, spare=spare, profile=Profile(trailing=5))

    def tell(self, text: str) -> None:
        self.lines.append(f"  {self.now:7.3f}  {text}")

    def first_leader(self) -> Machine | None:
        """When it can commit."""

        def is_settled() -> bool:
            return self.leader is not None and self.leader.core is not None and self.leader.core.is_settled

        return self.leader if self.run(5.0, is_settled) else None

    # --- what is done to it -------------------------------------------------------------------------------------------

    def want(self, text: str) -> int:
        id = self.next_id()
        self._wants[id] = text
        return id

    def offer(self, machine: Machine, payload: str) -> None:
        if machine.core is not None:
            id = self.want(payload)
            self._proposals[id] = payload.encode()
            machine.give(Proposed(id=id, term=machine.core.term, payload=payload.encode()))

    def ask(self, machine: Machine) -> None:
        self._wants[self.read(machine)] = "a read"

    def reconfigure(self, config: Config) -> None:
        if self.leader is not None:
            id = self.want(f"voters {names(config.voters)}")
            self.leader.give(ConfigWanted(id=id, voters=config.voters, learners=config.learners))

    # --- what it says -------------------------------------------------------------------------------------------------

    def told(self, machine: Machine, effect: ConsensusEffect) -> None:
        super().told(machine, effect)
        match effect:
            case RoleChanged(role=role, term=term, leader=leader, why=why):
                now = (role, term, leader)
                if self._roles.get(machine.node) != now:
                    self._roles[machine.node] = now
                    self.tell(f"{machine.node} {standing(role, leader)}, term {term}: {why}")
            case Declined(id=id, text=text):
                self.tell(f"{machine.node} declines {self._wants.get(id, 'a transfer')}: {text}")
            case ReadReady(id=id, index=index):
                self.tell(f"{machine.node} may answer {self._wants.get(id, 'a read')} from {index} on")
            case _:
                pass

    def applied(self, machine: Machine, entry: Entry) -> None:
        is_first = entry.index not in self.agreed
        super().applied(machine, entry)
        if is_first:
            holders = [node for node in self.nodes if self.machines[node].disk.holds(entry.index, entry.term)]
            on = [node for node in holders if self.machines[node].disk.last >= entry.index]
            self.tell(f"committed by {machine.node}: {content(entry)}, on the disks of {' '.join(on)}")

    def carry_snapshot(self, machine: Machine, effect: SendSnapshot) -> None:
        super().carry_snapshot(machine, effect)
        self.tell(f"{machine.node} sends {effect.to} a snapshot of 1-{machine.disk.base.index}")

    def checked(self, machine: Machine) -> None:
        super().checked(machine)
        core, node = machine.core, machine.node
        assert core is not None
        log = core.log
        before, base = self._terms.get(node, {}), self._bases.get(node, 0)
        now = {index: term for index in range(log.first, log.last + 1) if (term := log.term_at(index)) is not None}
        lost = [index for index, term in before.items() if index > log.base.index and now.get(index) != term]
        if lost:
            self.tell(f"{node} loses {spans(before, lost)}")
        if log.base.index > base and log.base.index > max(before, default=0):
            self.tell(f"{node} has the snapshot of 1-{log.base.index}")
        if core.role == "leader" and self._configs.get(node, core.config) != core.config:
            self.tell(f"{node} appends {log.config_index}: {roster(core.config)}")
        self._terms[node], self._bases[node], self._configs[node] = now, log.base.index, core.config

    def show(self) -> None:
        for node, machine in self.machines.items():
            core = machine.core
            if core is None:
                disk = machine.disk
                self.lines.append(f"  {node}  down, term {disk.term}, log {held(disk.base.index, disk.entries)}")
            else:
                entries = core.log.slice(core.log.first, core.log.last)
                log = f"log {held(core.log.base.index, entries)}, {core.commit} committed"
                self.lines.append(f"  {node}  {self._state(core)}, term {core.term}, {log}")
        configs: dict[Config, list[NodeId]] = {}
        for node, machine in self.machines.items():
            if machine.core is not None:
                configs.setdefault(machine.core.config, []).append(node)
        self.lines += [f"  {names(nodes)}: {roster(config)}" for config, nodes in configs.items()]

    def _state(self, core: Consensus) -> str:
        if core.is_removed:
            return "removed"
        if core.role == "follower" and core.own in core.config.learners:
            return f"learner of {core.leader or 'nobody'}"
        return standing(core.role, core.leader)


def standing(role: str, leader: NodeId | None) -> str:
    match role:
        case "leader":
            return "leads"
        case "follower":
            return f"follows {leader or 'nobody'}"
        case "precandidate":
            return "asks who would vote for it"
        case _:
            return "stands for election"


def names(nodes: Iterable[NodeId]) -> str:
    return " ".join(sorted(nodes)) or "nobody"


def roster(config: Config) -> str:
    text = f"voters {names(config.voters)}"
    if config.is_joint:
        text += f", and until then also {names(config.outgoing)}"
    return text + (f", learners {names(config.learners)}" if config.learners else "")


def content(entry: Entry) -> str:
    match entry.kind:
        case "command":
            return f"{entry.index} {entry.payload.decode()}"
        case "config":
            assert entry.config is not None
            return f"{entry.index} {roster(entry.config)}"
        case _:
            return f"{entry.index} nothing"


def spans(terms: dict[int, int], indices: list[int]) -> str:
    """3-5 of term 2, 6 of term 4."""
    texts = []
    for term, group in groupby(sorted(indices), lambda index: terms[index]):
        some = list(group)
        texts.append(f"{span(some[0], some[-1])} of term {term}")
    return ", ".join(texts)


def span(first: int, last: int) -> str:
    return str(first) if first == last else f"{first}-{last}"


def held(base: int, entries: list[Entry] | tuple[Entry, ...]) -> str:
    """The whole of a log: a snapshot, and the terms of the entries behind it."""
    terms = {entry.index: entry.term for entry in entries if entry.index > base}
    texts = [f"a snapshot of 1-{base}"] * (base > 0) + [spans(terms, list(terms))] * bool(terms)
    return " and ".join(texts) or "empty"


class Script:
    """Performs one command after another. A command that makes no sense is an error of the transcript."""

    def __init__(self) -> None:
        self._disks: dict[str, list[str]] = {}
        self._world: Told | None = None

    def perform(self, command: str) -> list[str]:
        verb, *words = command.split()
        if verb == "disk":
            self._disks[words[0]] = words
            return []
        if verb == "start" and words[0].isdigit():
            self._begin(words)
        else:
            self._act(verb, words)
        assert self._world is not None
        lines, self._world.lines = self._world.lines, []
        assert len(lines) <= LINES_MAX, f"{command}: {len(lines)} lines"
        return lines

    def end(self) -> None:
        """Every story ends well: in calm, all agree on all that was acknowledged."""
        world = self._world
        assert world is not None
        world.heal()
        for machine in world.machines.values():
            if machine.is_hung:
                machine.unhang()
            if machine.is_paused:
                machine.resume()
            if machine.core is None:
                machine.start()
        world.run(10.0)
        world.check_end()

    def _begin(self, words: list[str]) -> None:
        wanted = words[words.index("by") + 1] if "led" in words else None
        spare = int(words[words.index("spare") + 1]) if "spare" in words else 0
        down = words[words.index("without") + 1 :] if "without" in words else []
        for seed in range(SEEDS_MAX):
            world = Told(seed, int(words[0]), spare)
            for node, machine in world.machines.items():
                if node in down or node in self._disks:
                    machine.crash()
                if node in self._disks:
                    self._fill(machine, self._disks[node])
                if node in self._disks and node not in down:
                    machine.start()
            leader = world.first_leader()
            if leader is not None and wanted in (None, leader.node):
                self._world = world
                return
        raise AssertionError(f"in none of {SEEDS_MAX} histories is {wanted} elected first")

    def _fill(self, machine: Machine, words: list[str]) -> None:
        machine.disk.term = int(words[words.index("term") + 1])
        terms = words[words.index("log") + 1 :]
        machine.disk.entries = [
            Entry(index=index, term=int(term), kind="command", payload=f"{index}.{term}".encode())
            for index, term in enumerate(terms, 1)
        ]

    def _act(self, verb: str, words: list[str]) -> None:
        world = self._world
        assert world is not None, f"{verb} before `start`"
        match verb:
            case "run":
                world.run(seconds(words[0]))
            case "cut":
                world.isolate(*(set(map(NodeId, group.split())) for group in " ".join(words).split("|")))
            case "heal":
                world.heal()
            case "show":
                world.show()
            case "transfer":
                world.transfer(NodeId(words[0]) if words else None)
            case "voters":
                at = words.index("learners") if "learners" in words else len(words)
                voters, learners = words[:at], words[at + 1 :]
                world.reconfigure(
                    Config(voters=frozenset(map(NodeId, voters)), learners=frozenset(map(NodeId, learners)))
                )
            case _:
                self._act_on(world, world.machines[NodeId(words[0])], verb, words[1:])

    def _act_on(self, world: Told, machine: Machine, verb: str, words: list[str]) -> None:
        match verb:
            case "start":
                assert machine.core is None, f"{machine.node} is up"
                machine.start()
            case "crash":
                machine.crash()
            case "hang":
                machine.is_hung = True
            case "unhang":
                machine.unhang()
            case "pause":
                machine.is_paused = True
            case "resume":
                machine.resume()
            case "propose":
                for payload in words:
                    world.offer(machine, payload)
            case "read":
                world.ask(machine)
            case "snapshot":
                machine.snapshot()
            case _:
                raise AssertionError(f"{verb}: no such command")


def seconds(text: str) -> float:
    return float(text[:-2]) / 1000 if text.endswith("ms") else float(text.removesuffix("s"))


def play(text: str) -> str:
    """The same commands and comments, with what comes of them now."""
    script, lines = Script(), []
    for line in text.splitlines():
        if line.startswith("  "):
            continue
        lines.append(line)
        if line and not line.startswith("#"):
            lines += script.perform(line)
    script.end()
    return "\n".join(lines) + "\n"


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_what_comes_of_the_commands_is_what_the_transcript_says(path: Path, request: pytest.FixtureRequest) -> None:
    text = path.read_text()
    now = play(text)
    if request.config.getoption("--rewrite", default=False):
        path.write_text(now)
    else:
        assert now == text
