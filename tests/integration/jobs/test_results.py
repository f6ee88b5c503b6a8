"""Results come home from every task and reach dependent jobs, reruns take new code, and setups are cached."""

import json
import os
import shutil
import subprocess
import sys

import pytest
import trio

import gpulayer as gl
from tests.accounts import Accounts, UserOf, open_directory
from tests.files.bundles import tree
from tests.integration.daemon import Answered, Daemon
from tests.integration.local_cluster import Hosts

WRITE = "mkdir -p out; echo $GPULAYER_INDEX > out/n; "
INPUTS = "cd $GPULAYER_INPUTS && grep -r . | sort"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2)
    try:
        yield hosts.start()
    finally:
        hosts.end()


def run(node, script, /, **spec):
    return node.wait_ended(node.batch(["sh", "-c", script], **spec))


def rerun(node, job, **options):
    return node.wait_ended(node.client().job(job).rerun(**options).id)


def contents(root):
    return {
        str(path.relative_to(root)): path.read_text().strip() for path in root.glob("[0-9]*/**/*") if path.is_file()
    }


def git(directory, *arguments):
    command = ["git", "-C", str(directory), "-c", "user.name=t", "-c", "user.email=t@example.org", *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def test_a_sweep_is_collected_across_a_rerun_with_fixed_code_and_resumes(hosts, tmp_path):
    node, results = hosts[2], tmp_path / "results"
    code = tree(tmp_path / "code", {"run.sh": WRITE + "test $GPULAYER_INDEX != 7"})
    job = node.client().submit(
        gl.batch(["sh", "run.sh"], name="sweep", indices="3,7,10-11", parallelism=4, bundle=code)
    )
    assert node.wait_ended(job.id)["state"] == "failed"
    done = node.cli("job", "cp", "sweep.*:out", str(results), "--json")
    assert (done.returncode, [each["tasks"] for each in json.loads(done.stdout)["missing"]]) == (1, ["7"]), done.stderr
    assert contents(results) == {f"{index}/out/n": str(index) for index in (3, 10, 11)}

    tree(code, {"run.sh": "mkdir out; echo fixed > out/m"})
    assert node.cli("job", "rerun", "sweep", "--failed", "--bundle", str(code)).returncode == 0
    shutil.rmtree(results / "3")
    found = node.client().job("sweep").collect("out", results)
    assert (found["copied"], found["present"], found["missing"]) == (2, 2, [])
    assert contents(results) == {"7/out/m": "fixed"} | {f"{index}/out/n": str(index) for index in (3, 10, 11)}

    rerun(node, "sweep")
    (results / "3/out/notes").write_text("mine")
    assert hosts[1].cli("job", "cp", "sweep.*:out", str(results)).returncode == 0
    kept = {"3/out/n": "3", "3/out/notes": "mine"}
    assert contents(results) == {f"{index}/out/m": "fixed" for index in (3, 7, 10, 11)} | kept


@pytest.mark.full
def test_an_interrupted_collection_takes_no_failed_attempt_and_copies_the_rest(hosts, tmp_path):
    # The first tasks' records are dropped, so only their sandboxes tell which attempt succeeded.
    script = "echo $GPULAYER_ATTEMPT > n; test $GPULAYER_INDEX.$GPULAYER_ATTEMPT != 0.1"
    job = hosts[1].client().job(run(hosts[1], script, completions=40, parallelism=4, retries=1)["id"])

    def interrupt(done, total):
        if done == 5:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        job.collect("n", tmp_path, on_progress=interrupt)

    async def resume():
        return await (await gl.aio.connect(data_dir=hosts[2].data_dir).job(job.id)).collect("n", tmp_path)

    found = trio.run(resume)
    assert (found["present"], found["copied"], found["missing"]) == (5, 35, [])
    assert contents(tmp_path) == {f"{index}/n": "1" if index else "2" for index in range(40)}


def test_a_link_out_of_the_directory_is_skipped_and_a_bad_path_fails_only_its_task(hosts, tmp_path):
    secret = tree(tmp_path / "private", {"n": "secret"})
    script = f"case $GPULAYER_INDEX in 0) ln -s {secret} out;; 1) {WRITE} ln -s {secret} out/z;; 2) {WRITE} ;; esac"
    job = hosts[2].client().job(run(hosts[2], script, completions=4, parallelism=4)["id"])
    found = job.collect("out", tmp_path / "results")
    assert sorted(each["tasks"] for each in found["missing"]) == ["0", "3"]
    assert (found["skipped"], os.listdir(tmp_path / "results/1/out")) == (["1/out/z"], ["n"])
    assert sorted(path.name for path in (tmp_path / "results").iterdir()) == [".gpulayer-collected", "1", "2"]
    said = hosts[2].cli("job", "cp", f"{job.id}.*:out", str(tmp_path / "again"), "--exclude", "n").stderr
    assert "excluded 1/out/n, 2/out/n\nleft out 1/out/z: a copy leaves out links that leave" in said
    with pytest.raises(gl.InvalidRequest):
        job.collect("../logs", tmp_path / "results")


def test_a_dependent_job_and_its_rerun_get_the_paths_before_their_setup(hosts):
    node = hosts[1]
    node.batch(["sh", "-c", WRITE + "mkdir -p b/out; echo b > b/out/n"], name="parts", completions=2, node="n1")
    node.batch(["sh", "-c", "echo why > log; exit 1"], name="broken", node="n2")
    options = {"after": ["parts:out", "parts:b/out"], "after_any": ["broken:log", "broken:model"], "node": "n2"}
    first = run(node, INPUTS, name="merge", setup="test -f $GPULAYER_INPUTS/broken/log", **options)
    expected = ["broken/log:why", "parts/0/b/out/n:b", "parts/0/out/n:0", "parts/1/b/out/n:b", "parts/1/out/n:1"]
    assert node.output(first["id"]) == expected, first
    assert node.output(rerun(node, "merge")["id"]) == expected
    done = node.cli("submit", "--after-any", "broken", "--after", "parts:out/n", "--", "sh", "-c", INPUTS)
    assert done.stdout.split() == ["parts/0/out/n:0", "parts/1/out/n:1"], done.stderr
    failed = run(node, "true", after=["parts:absent"])
    assert (failed["state"], failed["reason"]["code"]) == ("failed", "inputs_unavailable")
    for path in ("../x", "/etc", "", "a/../../b"):
        with pytest.raises(Answered) as refused:
            node.batch(["true"], after=[f"parts:{path}"])
        assert refused.value.status == 400


def test_an_input_that_cannot_be_copied_is_skipped_and_named(hosts):
    run(hosts[1], WRITE + "mkfifo out/pipe; ln -s /etc/passwd out/debug.log; exit 1", name="odd")
    later = run(hosts[1], "cd $GPULAYER_INPUTS/odd/out && test ! -e debug.log", after_any=["odd:out"])
    assert later["state"] == "succeeded"
    assert any("left out odd:out/debug.log, odd:out/pipe" in line["text"] for line in hosts[1].log_lines(later["id"]))


def test_a_cached_setup_runs_once_per_key_and_a_failed_one_is_not_reused(hosts, tmp_path):
    node, count, gate = hosts[1], tmp_path / "count", tmp_path / "gate"
    code = tree(tmp_path / "code", {"requirements.txt": "one\n", "other": ""})
    setup = (
        f'echo >> {count}; test ! -e other && test -z "$GPULAYER_INDEX" && mkdir $GPULAYER_SETUP_CACHE/bin && '
        f"cp /bin/cat $GPULAYER_SETUP_CACHE/bin/show && cp requirements.txt $GPULAYER_SETUP_CACHE && test -e {gate}"
    )

    def submit(client=None, tasks=3):
        command = ["sh", "-c", "show $GPULAYER_SETUP_CACHE/requirements.txt"]
        request = gl.batch(command, setup=setup, bundle=code, completions=tasks, parallelism=tasks, node="n1")
        job = (client or node.client()).submit(request).id
        state = node.wait_ended(job)["state"]
        return state, {line for line in node.output(job) if "cached" not in line}, len(count.read_text())

    assert submit(tasks=2) == ("failed", set(), 2)
    gate.touch()
    assert submit() == ("succeeded", {"one"}, 3)
    tree(code, {"other": "changed"})
    assert submit(tasks=1) == ("succeeded", {"one"}, 3)
    tree(code, {"requirements.txt": "two\n"})
    assert submit(tasks=1) == ("succeeded", {"two"}, 4)
    token = node.call("POST", "/v1/tokens", {"role": "submit", "user": "carol"})["token"]
    assert submit(gl.connect(node.url, token=token), tasks=1) == ("succeeded", {"two"}, 5)


@pytest.mark.filterwarnings("ignore::gpulayer.JobWaits")
def test_a_job_knows_its_commit_and_a_new_commit_alone_is_no_change(hosts, tmp_path):
    node, client = hosts[2], hosts[2].client()
    git(tree(tmp_path, {"a": "1"}), "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "first")
    commit = git(tmp_path, "rev-parse", "HEAD")
    job = client.submit(gl.batch(["sh", "-c", "echo $GPULAYER_GIT_COMMIT $GPULAYER_GIT_DIRTY"], bundle=tmp_path))
    service = client.submit(gl.service(["sleep", "300"], port=False, labels={"no": "where"}, bundle=tmp_path))
    assert node.wait_ended(job.id)["git"] == {"commit": commit, "dirty": False}
    assert node.output(job.id) == [f"{commit} 0"]
    git(tmp_path, "commit", "--allow-empty", "-m", "second")
    assert service.update(bundle=tmp_path)["revision"] == 1
    commit = git(tree(tmp_path, {"a": "2"}), "rev-parse", "HEAD")
    assert node.output(rerun(node, job.id, bundle=tmp_path)["id"]) == [f"{commit} 1"]
    service.update(bundle=tmp_path)
    assert f"git: {commit[:12]} (dirty)" in node.cli("job", "status", service.id).stdout
    service.cancel(wait=True)


def test_a_reused_directory_loses_the_files_that_the_new_bundle_lacks(hosts, tmp_path):
    """The deleted package shadowed the module that replaced it."""

    def listed(name, files, script):
        request = gl.batch(["sh", "-c", script], bundle=tree(tmp_path / name, files), reuse="k", node="n1")
        hosts[1].wait_ended(job := hosts[1].client().submit(request).id)
        return hosts[1].output(job)

    old = {"pkg/__init__.py": "", "data/old": "", "linked/n": ""}
    outside = tree(tmp_path / "outside", {"n": "kept"})
    listed("old", old, f"mkdir pkg/__pycache__; touch data/result; rm -r linked; ln -s {outside} linked")
    assert listed("new", {"pkg.py": ""}, "find * | sort") == ["data", "data/result", "linked", "pkg.py"]
    assert (outside / "n").exists()


def test_tracked_files_are_shipped_although_gitignore_matches_them(hosts, tmp_path):
    """`data/` in .gitignore silently dropped a tracked package."""
    files = {"src/data/__init__.py": "", "src/data/big": "", "data/set": "", "hidden.log": ""}
    git(tree(tmp_path, files | {".gitignore": "data/\n*.log", ".gpulayerignore": "hidden.log"}), "init")
    git(tmp_path, "add", "-f", "src/data/__init__.py", "hidden.log")
    job = hosts[1].client().submit(gl.batch(["sh", "-c", "find * -type f"], bundle=tmp_path)).id
    hosts[1].wait_ended(job)
    assert hosts[1].output(job) == ["src/data/__init__.py"]


def test_a_cached_virtual_environment_is_the_python_of_later_jobs(hosts):
    setup = f"{sys.executable} -m venv --without-pip $GPULAYER_SETUP_CACHE"
    script = "python -c 'import sys; print(sys.prefix)'; echo $GPULAYER_SETUP_CACHE"
    jobs = [run(hosts[1], script, setup=setup, node="n1")["id"] for _ in range(2)]
    assert len({line for job in jobs for line in hosts[1].output(job)[-2:]}) == 1


@pytest.mark.root
def test_users_get_their_own_results_inputs_and_caches_and_not_those_of_others():
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        for name in ("alice", "bob"):
            accounts.add(name)
        daemon = Daemon(home / "node", command=accounts.command(), env={"PATH": "/usr/bin:/bin"})
        try:
            alice, bob = (UserOf(started, name) for started in [daemon.start()] for name in ("alice", "bob"))
            alice.run(WRITE, name="sweep", completions=2, parallelism=2)
            script = f"touch $GPULAYER_INPUTS/sweep/0/out/own; {INPUTS}"
            assert alice.run(script, after=["sweep:out"]) == ["sweep/0/out/n:0", "sweep/1/out/n:1"]
            with pytest.raises(gl.PermissionDenied):
                bob.client().job("sweep").collect("out", home / "stolen")
            with pytest.raises(gl.PermissionDenied):
                bob.client().submit(gl.batch(["true"], after="sweep:out"))
            bob.run(WRITE, name="sweep", indices="2")
            assert bob.client().job("sweep").collect("out", home / "bobs")["tasks"] == 1

            alice.run(WRITE + "test $GPULAYER_INDEX = 1 || chmod 0 out/n", name="closed", completions=2)
            found = alice.client().job("closed").collect("out", home / "closed")
            assert ([each["tasks"] for each in found["missing"]], found["copied"]) == (["0"], 1)

            for user in (alice, bob, alice):
                setup = "id -un >> $GPULAYER_SETUP_CACHE/who"
                assert user.run("echo $(cat $GPULAYER_SETUP_CACHE/who)", setup=setup)[-1] == user.name
        finally:
            daemon.end()


def test_tasks_on_a_dead_node_are_named_and_the_others_arrive(hosts, tmp_path):
    """Ends the second node, so it comes last."""
    run(hosts[1], WRITE, name="split", completions=2, node="n2")
    run(hosts[1], WRITE, name="split", indices="2", node="n1")
    hosts[2].kill9()
    done = hosts[1].cli("job", "cp", "split.*:out/.", str(tmp_path))
    assert (done.returncode, contents(tmp_path)) == (1, {"2/n": "2"})
    assert "0-1" in done.stderr
    assert "n2" in done.stderr
