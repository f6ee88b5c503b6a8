"""In any order of starts, ends and removals, a cache has one user, and nothing of a failed run reaches another."""

import tempfile
from itertools import pairwise
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from gpulayer.core.disk.ranks import Cost
from gpulayer.runtime.storage.job_caches import Fate, JobCaches

ENDS = {"stop": Fate.WENT_WELL, "displace": Fate.DISPLACED, "fail": Fate.FAILED}
ACTIONS = st.sampled_from(["start", "start", "ready", *ENDS, "survey", "remove", "restart the daemon"])


@given(st.lists(st.tuples(ACTIONS, st.integers(0, 2)), max_size=40))
def test_a_cache_has_one_user_and_only_files_of_runs_that_went_well(steps):
    with tempfile.TemporaryDirectory() as directory:
        root, fates, ready, running, listed = Path(directory), {}, set(), {}, []
        caches = JobCaches(root)

        def fate_of(sandbox, run):
            return fates[sandbox]

        for action, slot in steps:
            name, files = running.get(slot, (None, None))
            if action == "start" and name is None:
                (root / (name := f"s{len(fates)}")).mkdir()
                fates[name] = Fate.UNFINISHED
                files = caches.claim("key", root / name, 1, fate_of, must_be_ready=True).files
                users = sorted((each.name for each in files.iterdir()), key=list(fates).index)
                assert all(fates[each] is not Fate.FAILED for each in users)
                assert all(fates[each] is Fate.DISPLACED for each in users if each not in ready)
                assert all(one in ready or next_one in ready for one, next_one in pairwise(users))
                (files / name).touch()
                running[slot] = name, files
            elif action == "ready" and name is not None:
                caches.note_ready(root / name, 1)
                ready.add(name)
            elif action in ENDS and name is not None:
                fates[running.pop(slot)[0]] = ENDS[action]
            elif action == "survey":
                listed = caches.items(fate_of)
                assert sum(each.cost is Cost.IN_USE for each in listed) == len(running)
            elif action == "remove":
                for item in (each for each in listed if each.cost is not Cost.IN_USE):
                    caches.remove(item)
            elif action == "restart the daemon":
                caches = JobCaches(root)
            assert all((files / name).exists() for name, files in running.values())
            assert len({files for _, files in running.values()}) == len(running)
