"""Draw a small project, a shell script in it, and the line that a researcher types to start the script.

A script's result must not depend on timing. Background processes therefore keep to directories of their own: work that
ends writes to `runs/`, and a helper that never ends writes to `synced/`.
"""

import random
import shlex
from dataclasses import dataclass, field

FILES = ("data.txt", "model.pt", "latest.pt", "out/metrics.csv", "out/model.pt", "my notes.txt", "données.txt")
DIRECTORIES = ("out", "out/best", "cache", "logs")
WORDS = ("loss=0.25", "two words", "it's", '"quoted"', "$HOME", "naïve ✓", "--lr", "", "*", "a\\b", "{0}", "%s")
EXPORTED = ("LR", "WANDB_MODE", "HF_TOKEN", "OMP_NUM_THREADS", "http_proxy", "PORT", "DISPLAY", "CUDA_VISIBLE_DEVICES")
READ = (*EXPORTED, "HOME", "PATH", "USER", "LANG", "PWD", "TMPDIR", "RANK", "MASTER_ADDR", "PYTHONUNBUFFERED")
OPTIONS = (("--timeout", "1h"), ("--gpus", "0"), ("--priority", "60"))
MISTAKES = ("./jbo.sh", "pyhton train.py", "./train.py")
# Names that `export` refuses. The second is how bash passes on a function, such as `module` or `conda`.
ODD_VARIABLES = "optim.lr=0.1 'BASH_FUNC_module%%=() { echo loaded; }'"

# Uses argv[1] seconds of CPU time, and then appends a line to the file argv[2].
TRAIN = """\
import sys, time
while time.process_time() < float(sys.argv[1]):
    pass
with open(sys.argv[2], "a") as file:
    print("trained", file=file)
"""


@dataclass
class Case:
    seed: int
    files: dict[str, str] = field(default_factory=dict)
    """The project's files before the start. Those that end in .sh are executable."""
    line: str = ""
    """What is typed. $RUN stands for `gpulayer run` with its options, or for nothing."""
    options: list[str] = field(default_factory=list)
    options_for_success: list[str] = field(default_factory=list)
    """Further options, which must change nothing if the script succeeds in the shell."""

    def __str__(self) -> str:
        scripts = [f"--- {name}\n{text}" for name, text in self.files.items() if name.endswith(".sh")]
        run = shlex.join(["gpulayer", "run", *self.options])
        return "".join(scripts) + f"--- typed, with RUN={run!r}\n{self.line}\n"


def draw(seed: int) -> Case:
    return _Author(seed).write()


class _Author:
    """Each kind of step is a method that returns shell text."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._case = Case(seed)
        self._count = 0
        self._depth = 0

    def write(self) -> Case:
        case = self._case
        case.files = {"train.py": TRAIN, "data.txt": "b 2\na 1\nc 3\n", "out/model.pt": "old weights\n"}
        # A script that runs twice leaves two lines here.
        body = "echo started >> starts.log\n" + self._steps(self._random.randint(3, 9))
        case.line = self._typed(self._command(body))
        case.options = [word for option in OPTIONS if self._chance(0.3) for word in option]
        case.options_for_success = self._one_of([], ["--retries", "1"])
        return case

    # --- choices ---

    def _one_of(self, *choices):
        return self._random.choice(choices)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _file(self) -> str:
        return shlex.quote(self._one_of(*FILES))

    def _word(self) -> str:
        return shlex.quote(self._one_of(*WORDS))

    def _number(self) -> int:
        self._count += 1
        return self._count

    def _train(self, result: str) -> str:
        return f"python3 -S train.py {self._one_of(0, 0.1, 0.4)} {result}"

    # --- how the script is started ---

    def _command(self, body: str) -> str:
        arguments = "".join(f" {self._word()}" for _ in range(self._random.randint(0, 3)))
        first_line = self._one_of("#!/bin/sh\n", "#!/usr/bin/env bash\n", "")
        self._case.files["job.sh"] = first_line + self._one_of("", "", "set -e\n", "set -u\n") + body
        start = self._one_of("sh job.sh", "bash job.sh", "./job.sh", "./job.sh", 'sh -c "$(cat job.sh)" job')
        if self._chance(0.04):
            start = self._one_of(*MISTAKES)
        return self._one_of("", "", "", "env SEED=1 ", "nice ") + start + arguments

    def _typed(self, command: str) -> str:
        before = [f"export {name}={self._word()}" for name in EXPORTED if self._chance(0.25)]
        before += [text for text in ("umask 027", "ulimit -Sn 512", "export LANG=C") if self._chance(0.2)]
        source = self._one_of("", "", "seq 5 | ", "seq 100000 | ", "<data.txt ")
        is_found = not any(mistake in command for mistake in MISTAKES)  # env would report it in its own words
        run = f"env {ODD_VARIABLES} $RUN" if is_found and self._chance(0.3) else "$RUN"
        sink = self._one_of("", "", " 2>&1", " >job.log", " >>job.log 2>&1", " 2>>errors.log")
        # The braces keep the command's own exit code, whatever follows in the pipe.
        if source.startswith("<"):
            call = f'{{ {run} {command} {source}{sink}; echo $? >"$CODE"; }}'
        else:
            call = f'{source}{{ {run} {command}{sink}; echo $? >"$CODE"; }}'
        return "; ".join([*before, call + self._one_of("", "", " | cat")])

    # --- steps ---

    def _steps(self, count: int) -> str:
        weights = {
            self._write_file: 5,
            self._link: 3,
            self._pipe: 3,
            self._print: 3,
            self._read_variables: 3,
            self._read_input: 1,
            self._foreground_work: 2,
            self._background_work: 1.5,
            self._helper: 1,
            self._second_script: 1.5 if self._depth < 2 else 0,
            self._fail: 1.5,
        }
        kinds = self._random.choices(list(weights), list(weights.values()), k=count)
        return "".join(f"{kind()}\n" for kind in kinds)

    def _write_file(self) -> str:
        file = self._file()
        directory = self._one_of(*DIRECTORIES)
        return self._one_of(
            f"echo {self._word()} > {file}",
            f"echo {self._word()} >> {file}",
            f"echo {self._word()} > new.tmp && mv new.tmp {file}",
            f"cp {self._file()} {file}",
            f"rm -f {file}",
            f"chmod 600 {file}",
            f"sed -i s/a/A/ {file}",
            f"mkdir -p {directory} && (cd {directory} && pwd > where.txt)",
            f"rm -rf {directory}; mkdir -p {directory}",
            f'scratch=$(mktemp) && seq 3 > "$scratch" && mv "$scratch" {file}',
            f"head -c 300000 /dev/zero > {file}",
        )

    def _link(self) -> str:
        return self._one_of(
            f"ln -sf {self._file()} {self._file()}",
            f'ln -sf "$PWD"/{self._file()} {self._file()}',
            f"ln -f {self._file()} {self._file()}",
            f"ln -sfn {self._one_of(*DIRECTORIES)} current && ls current/",
            f"readlink -f {self._file()}",
        )

    def _pipe(self) -> str:
        source = self._one_of("seq 20", "seq 50000", "sort data.txt", "yes | head -n 3", "ls out")
        fifo = f"fifo{self._number()}"
        return self._one_of(
            f"seq 50000 | tee {self._file()}",  # the other sources could read what tee is writing
            f"{source} | gzip -n | gunzip | tail -n 2",
            f"{source} | sort -r | head -n 1",
            f"{source} | xargs -n 20000 echo | wc -l",
            f"mkfifo {fifo}; seq 4 > {fifo} & cat {fifo}; rm {fifo}",
        )

    def _print(self) -> str:
        return self._one_of(
            f"echo {self._word()}",
            f"echo {self._word()} >&2",
            "echo by name >> /dev/stderr",
            r"printf '10%%\r50%%\r100%%\n' >&2",
            r"printf 'no newline'",
            r"printf '\033[1mbold\033[0m \377\000\n'",
            "head -c 200000 /dev/zero | tr '\\0' x; echo",
            f"cat {self._file()}",
            "ls -A",
            "test -t 1 || echo no terminal",
        )

    def _read_variables(self) -> str:
        name = self._one_of(*READ)
        return self._one_of(
            f'echo "{name}=${{{name}-unset}}"',
            f"env | sort > variables{self._number()}.txt",
            "printf '[%s]\\n' \"$@\"",
            'echo "$0 in $(pwd -P)"',
            "umask; ulimit -n; id -u",
            "bash -c 'module load cuda'",
            f"export LR={self._word()}; printenv LR",
        )

    def _read_input(self) -> str:
        return self._one_of("wc -l", "cat > input.txt", 'read -r first && echo "read $first"')

    def _foreground_work(self) -> str:
        train = self._train(self._file())
        parallel = [self._train(f"runs/{self._number()}.pt") for _ in range(2)]
        return self._one_of(
            train,
            f"for seed in 1 2; do {train}; done",
            f"timeout 600 {train} 2>&1 | tee train.log",
            f"{parallel[0]} & a=$!; {parallel[1]} & wait $a $!",
            "trap 'echo cleaned >> cleanup.log' EXIT",
        )

    def _background_work(self) -> str:
        """Start work that ends by itself. The files NAME.started and NAME.done tell the test when it has."""
        name = f"runs/{self._number()}"
        train = self._train(f"{name}.pt")
        work = self._one_of(train, f"{self._train(f'{name}.data')} && {train}", f"sleep 0.3; {train}")
        if self._chance(0.1):
            # Many short commands, for longer than the time that any background process gets.
            step = "python3 -S train.py 0.02 /dev/null; sleep 0.02"
            work = f"end=$(($(date +%s) + 8)); while [ $(date +%s) -lt $end ]; do {step}; done; {train}"
        work += f"; echo background {name} has ended; touch {name}.done"
        start = self._one_of(
            f"({work}) &",
            f"({work}) > {name}.log 2>&1 &",
            f"nohup sh -c {shlex.quote(work)} > {name}.log 2>&1 &",
            f"setsid sh -c {shlex.quote(work)} > {name}.log 2>&1 &",
        )
        return f"touch {name}.started; {start}"

    def _helper(self) -> str:
        """Start a process that never ends by itself, such as a monitor or an upload loop."""
        chore = self._one_of("date >> synced/usage.log", "cp train.py synced/", self._train("synced/uploads.log"))
        helper = self._one_of("sleep 9999", "tail -f train.py", *[f"while :; do {chore}; sleep 6; done"] * 3)
        return f"{helper} > /dev/null 2>&1 &" + self._one_of("", "", "", ' trap "kill $!" EXIT')

    def _second_script(self) -> str:
        name = f"step{self._number()}.sh"
        self._depth += 1
        self._case.files[name] = "#!/bin/sh\n" + self._steps(self._random.randint(1, 3))
        self._depth -= 1
        return self._one_of(f"sh {name}", f"./{name} {self._word()}", f". ./{name}", f"exec ./{name}")

    def _fail(self) -> str:
        return self._one_of(
            "false",
            "cat missing.txt",
            "no-such-tool --help",
            "python3 -S -c 'raise MemoryError'",
            f"test -e {self._file()} || exit {self._one_of(1, 2, 75, 124, 125, 137, 255)}",
            f"exit {self._one_of(0, 1, 3, 126, 127)}",
            f"kill -{self._signal()} $$",
        )

    def _signal(self) -> str:
        name = self._one_of("TERM", "KILL", "HUP")
        # For the other signals, bash reports the death of a second script with its pid, which differs in each run.
        return name if self._depth == 0 else "TERM"
