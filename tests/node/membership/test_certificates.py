"""A node with the log replaces its own expired certificate, and says so if it cannot."""

import errno
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import trio

from gpulayer.model.ids import NodeId
from gpulayer.node.config import GatewayConfig
from gpulayer.node.membership import certificates
from gpulayer.runtime.pki import keystore, x509

CLUSTER = "c-0123456789abcdef"
NODE = NodeId("n-0123456789abcdef")


def with_expired_certificate(directory, monkeypatch, *, ca_age_days):
    made_at = datetime.now(UTC) - timedelta(days=ca_age_days)
    authority = x509.new_authority(CLUSTER, at=made_at)
    keys = x509.new_key_pair()
    files = keystore.TrustFiles(directory)
    files.write(
        certificate_pem=x509.issue(authority, NODE, CLUSTER, keys.public_pem, ["gpu1"], days=1, at=made_at),
        private_key_pem=keys.private_pem,
        ca_certificate_pem=authority.certificate_pem,
        key_ring=x509.KeyRing(version=1, keys=(x509.new_gossip_key(bytes(32)),)),
    )
    monkeypatch.setattr(certificates, "renewal_names", lambda state, node, names: names)
    state = SimpleNamespace(authority=authority, nodes={NODE: None}, cluster_id=CLUSTER)
    context = SimpleNamespace(raft=SimpleNamespace(last_known=state), mesh=None)
    config = SimpleNamespace(advertise="127.0.0.1", name="gpu1", bind="127.0.0.1", gateway=GatewayConfig())
    return certificates.Certificates(node=NODE, config=config, files=files, context=context)


def test_a_full_disk_is_the_problem_until_the_new_certificate_is_stored(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    own = with_expired_certificate(tmp_path, monkeypatch, ca_age_days=30)
    with monkeypatch.context() as full_disk:
        full_disk.setattr(keystore, "atomic_write", refuse)
        trio.run(own.make_valid)
    assert "No space left on device" in own.problem.text

    trio.run(own.make_valid)
    assert own.problem is None
    assert x509.is_valid(own.files.read(NODE).certificate_pem)


@pytest.mark.parametrize(
    ("ca_age_days", "cause"), [(-30, "before its cluster's CA was made"), (50 * 365, "its cluster's CA has expired")]
)
def test_a_date_outside_those_of_the_ca_says_on_which_side_it_is(tmp_path, monkeypatch, ca_age_days, cause):
    own = with_expired_certificate(tmp_path, monkeypatch, ca_age_days=ca_age_days)
    trio.run(own.make_valid)
    assert cause in own.problem.text
