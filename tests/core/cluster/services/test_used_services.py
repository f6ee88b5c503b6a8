"""What the names in `--uses` mean, which services the gateways then list, and where a job's ports lead."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.services.rollbacks import without_wider_access
from gpulayer.core.cluster.services.used_services import with_used
from gpulayer.core.gateway.catalog import services_of
from gpulayer.core.gateway.used_ports import destination_of
from gpulayer.core.job_rights import as_submitted_by
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.serving.gateway import GatewayKey
from tests.core import sketch
from tests.core.gateway.catalogs import catalog_of

REDIS = UsedService(name="redis", owner="ann", kind="tcp", prefix="REDIS")


def spec_of(kind="service", name="api", **options):
    return JobSpec(kind=kind, name=name, argv=("true",), restart="always" if kind == "service" else "never", **options)


def service(name, owner="ann", on="", **options):
    return replace(sketch.job(spec_of(name=name, **options), on), owner=owner)


STATE = sketch.state(
    service("redis", private=True),
    service("embed-v2", expose=True),
    service("plain"),
    service("worker", port=False),
    service("2fa"),
    service("chat", models=("org/chat",)),
    service("bait", "bob", models=("redis",), shared=True),
    service("wiki", "bob", expose=True),
    service("vault", "bob", private=True),
)


def looked_up(*names, kind="service", **options):
    return with_used(STATE, "ann", spec_of(kind, uses=names, **options))


@pytest.mark.parametrize("kind", ["service", "batch"])
def test_a_name_means_the_owners_own_service_before_a_strangers_model(kind):
    found = looked_up("redis", "embed-v2", "j-plain=DB", kind=kind)
    assert [(each.name, each.kind, each.prefix) for each in found.used_services] == [
        ("redis", "tcp", "REDIS"),
        ("embed-v2", "http", "EMBED_V2"),
        ("plain", "tcp", "DB"),
    ]
    assert found.used_models == ()


def test_only_a_batch_job_pins_its_model():
    assert (len(looked_up("org/chat").used_services), looked_up("org/chat").used_models) == (1, ())
    batch = looked_up("org/chat", kind="batch")
    assert (batch.used_services, len(batch.used_models)) == ((), 1)


@pytest.mark.parametrize(
    ("names", "options", "cause"),
    [
        (["worker"], {}, "named worker"),
        (["wiki"], {}, "named wiki"),
        (["vault"], {"may_use_unshared": True}, "named vault"),
        (["2fa"], {}, "cannot begin"),
        (["redis=gpl_secret"], {}, "cannot begin"),
        (["redis=GPULAYER"], {}, "cannot begin"),
        (["redis=DB", "plain=DB"], {}, "two services"),
        (["chat=LLM"], {}, "is a model"),
        (["chat"], {"env": (("OPENAI_BASE_URL", "x"),)}, "also sets"),
        (["chat"], {"env": (("OPENAI_API_BASE", "x"),), "kind": "batch"}, "also sets"),
        (["chat"], {"secrets": ("own=OPENAI_API_KEY",), "kind": "batch"}, "also sets"),
    ],
)
def test_a_name_that_cannot_work_is_refused(names, options, cause):
    found = looked_up(*names, **options)
    assert isinstance(found, Rejected)
    assert cause in found.message


def test_an_update_keeps_a_missing_service_but_not_the_rights_of_an_admin():
    before = looked_up("redis", "wiki", may_use_unshared=True)
    again = spec_of(uses=before.uses, may_use_unshared=True)
    assert with_used(sketch.state(), "ann", again, before=before) == before
    assert "named wiki" in with_used(STATE, "ann", spec_of(uses=before.uses), before=before).message
    assert not looked_up("redis", may_use_unshared=True).may_use_unshared


def test_gateways_list_a_plain_service_only_while_a_job_uses_it():
    plain = service("redis")
    assert services_of(sketch.state(plain)) == ()
    (listed,) = services_of(sketch.state(plain, service("api", on="a0", used_services=(REDIS,))))
    assert (listed.name, listed.is_http, listed.is_closed) == ("redis", False, False)


@pytest.mark.parametrize(
    ("options", "caller", "expires_at_utc", "leads"),
    [
        ({"private": True}, "ann", 1.0, True),
        ({"private": True}, "bob", None, False),
        ({"expose": True}, "bob", None, False),
        ({"expose": True, "shared": True}, "bob", None, True),
        ({"expose": True, "shared": True}, "bob", 1.0, False),
        ({"models": ("m",)}, "ann", None, False),
        ({"private": True, "owner": "bob"}, "bob", None, False),
    ],
)
def test_a_port_leads_only_to_a_service_of_that_owner_which_the_job_may_call(options, caller, expires_at_utc, leads):
    catalog = catalog_of(sketch.state(service("redis", **options)))
    key = GatewayKey(digest="", expires_at_utc=expires_at_utc, rules=KeyRules(owner=caller, is_own_only=True))
    assert destination_of(REDIS, catalog, key, 2.0) == ("j-redis" if leads else None)
    assert destination_of(REDIS, catalog, None, 2.0) is None


@pytest.mark.parametrize("other", [{}, {"expose": True, "public": True}, {"expose_port": 9000}])
def test_no_rollback_opens_a_private_service(other):
    for current, earlier in (({"private": True}, other), (other, {"private": True})):
        job = service("redis", **current)
        assert without_wider_access(sketch.state(job), job, spec_of(name="redis", **earlier)).is_only_for_jobs


def test_a_job_does_not_pass_on_the_ports_of_its_node():
    child = spec_of("batch", env=(("OPENAI_API_KEY", "own"), ("REDIS_PORT", "1")))
    parent = spec_of("batch", used_services=(REDIS,))
    assert as_submitted_by(parent, child, has_account=False).env == (("OPENAI_API_KEY", "own"),)
