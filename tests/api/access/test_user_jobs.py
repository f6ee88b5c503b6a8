"""What a user's specification may not ask for. tests/integration/users sends such requests to daemons."""

from types import SimpleNamespace

import pytest
from starlette.requests import Request

from gpulayer.api.access.user_jobs import check_bundle, check_options, for_user
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.request_context import CALLER, VIEWS
from gpulayer.core.cluster import commands as cmd
from gpulayer.model.errors import PermissionDenied
from gpulayer.model.jobs.schedule import Schedule
from tests.core.cluster.states import batch, service
from tests.core.placement.shared_cluster import Shared

EARLIER, CURRENT, SCHEDULED, UPLOADED, UNKNOWN = (letter * 64 for letter in "abcde")


def request_of(name, role="user"):
    cluster = Shared(1)
    cluster.start("ann", service(user="ann", bundle=EARLIER), batch(user="ann"))
    cluster.do(cmd.UpdateJob(job="j-web", spec=service(user="ann", bundle=CURRENT), revision=1))
    for spec in (batch("nightly", user="ann", bundle=SCHEDULED), batch("plain")):
        schedule = Schedule(owner="ann", spec=spec, cron="@daily", timezone="UTC", next_utc=1e6)
        cluster.do(cmd.SetSchedule(schedule=schedule))
    uploads = SimpleNamespace(has_bundle=lambda *asked: asked == ("ann", UPLOADED))
    peers = SimpleNamespace(table=lambda: SimpleNamespace(nodes={}))
    node = SimpleNamespace(cluster=cluster, node_id="n-n1", uploads=uploads, peers=peers)
    return Request({"type": "http", CALLER: Caller(role=role, name=name), VIEWS: SimpleNamespace(node=node)})


def test_the_caller_decides_the_account():
    for caller, account in (
        (Caller(role="user", name="ann"), ("ann", False)),
        (Caller(role="submit", name="sam", avoids_root=True), (None, True)),
        (Caller(role="admin", name="ada"), (None, False)),
    ):
        needs = for_user(batch(user="bob"), caller).requirements
        assert (needs.user, needs.avoids_root) == account


@pytest.mark.parametrize(
    ("spec", "before", "field"),
    [
        (service(expose_port=1023), None, "expose_port"),
        (service(expose_port=443), service(expose_port=80), "expose_port"),
        (service("j-web"), None, "name"),
    ],
)
def test_a_user_gets_a_privileged_port_or_an_id_as_a_name_only_from_an_admin(spec, before, field):
    with pytest.raises(PermissionDenied) as refused:
        check_options(request_of("ann"), spec, before)
    assert refused.value.field == field
    check_options(request_of("ann", "admin"), spec, before)
    check_options(request_of("ann"), spec, spec)
    check_options(request_of("ann"), service(expose_port=1024), before)


@pytest.mark.parametrize(
    ("caller", "refused"),
    [(("ann",), [UNKNOWN]), (("bob",), [EARLIER, CURRENT, SCHEDULED, UPLOADED, UNKNOWN]), (("bob", "submit"), [])],
)
async def test_a_digest_gives_a_user_only_a_bundle_that_they_have_had(caller, refused):
    found = []
    for digest in (None, EARLIER, CURRENT, SCHEDULED, UPLOADED, UNKNOWN):
        try:
            await check_bundle(request_of(*caller), batch(bundle=digest))
        except PermissionDenied:
            found.append(digest)
    assert found == refused
