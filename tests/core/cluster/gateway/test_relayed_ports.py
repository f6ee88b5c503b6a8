"""The ports that a service may relay, given the range from which replicas get theirs."""

import pytest

from gpulayer.core.cluster.gateway.exposure import check_relayed_port
from gpulayer.model.errors import InvalidRequest


@pytest.mark.parametrize(("port", "level"), [(None, 1), (9000, 1), (20099, 2), (20400, 2), (29999, 2)])
def test_a_port_outside_the_configured_range_is_accepted(port, level):
    check_relayed_port(port, range(20100, 20400), level)


@pytest.mark.parametrize(("port", "level", "why"), [(20100, 2, "20100-20399"), (29999, 1, "0.3.0")])
def test_a_port_that_replicas_get_or_that_an_older_node_cannot_read_is_refused(port, level, why):
    with pytest.raises(InvalidRequest, match=why):
        check_relayed_port(port, range(20100, 20400), level)
