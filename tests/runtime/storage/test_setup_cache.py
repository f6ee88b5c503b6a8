"""The cache of setups has one builder per key, and gives up only the builds that nobody uses."""

import os
import time

from gpulayer.core.disk.budget import Shortage, choose, expired
from gpulayer.core.disk.ranks import FOR_A_JOB
from gpulayer.runtime.storage.kept_directories import KEPT_SECONDS
from gpulayer.runtime.storage.setup_cache import SetupCache


def removable(items):
    everything = Shortage(unit="count", amount=len(items))
    return choose(items, [everything], FOR_A_JOB).victims


def sandboxes(root, count):
    made = [root / f"j-a.{index}.1" for index in range(count)]
    for each in made:
        each.mkdir()
    return made


def test_a_build_is_awaited_while_it_runs_and_never_continued_after_its_builder_died(tmp_path):
    cache, (first, second, third) = SetupCache(tmp_path), sandboxes(tmp_path, 3)
    killed = cache.claim("key", first, 1, lambda *_: True)
    assert cache.claim("key", second, 1, lambda *builder: builder == (first.name, 1)) is None
    build = cache.claim("key", second, 1, lambda *_: False)
    cache.finish(second)
    assert killed != build == SetupCache(tmp_path).claim("key", third, 1, lambda *_: True)


def test_failed_and_expired_builds_go_and_the_others_when_room_is_short_unless_they_are_in_use(tmp_path):
    cache, users = SetupCache(tmp_path), sandboxes(tmp_path, 3)
    builds = [cache.claim(f"key{index}", each, 1, lambda *_: False) for index, each in enumerate(users)]
    for each in users[1:]:
        cache.finish(each)

    def kept(live, seconds, is_short=False):
        items = cache.items(live, now := time.time() + seconds)
        for item in removable(items) if is_short else expired(items, now):
            cache.remove(item)
        return [each.exists() for each in builds]

    assert kept([], 0, is_short=True) == [True, True, True]
    assert kept([], 3600) == [False, True, True]
    assert kept([users[1]], 3600, is_short=True) == [False, True, False]
    assert kept([], KEPT_SECONDS + 1) == [False, False, False]
    assert not list((tmp_path / "setups").iterdir())


def test_a_build_that_is_claimed_after_the_survey_stays(tmp_path):
    cache, (first, second) = SetupCache(tmp_path), sandboxes(tmp_path, 2)
    build = cache.claim("key", first, 1, lambda *_: False)
    cache.finish(first)
    os.utime(build, (1, 1))
    (item,) = removable(cache.items([], time.time()))
    assert cache.claim("key", second, 1, lambda *_: False) == build
    cache.remove(item)
    assert build.exists()
