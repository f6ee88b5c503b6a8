"""Export the requests that this node's gateway has received. No label holds text from a request."""

from gpulayer.api.http.request_context import ClusterView
from gpulayer.api.metrics.exposition import Exposition
from gpulayer.model.serving.traffic import LATENCY_BOUNDS_SECONDS, STATUS_CLASSES

# With the id, a new job that takes over a name starts new series instead of lowering the old ones.
_SERVICE = ("job_name", "job_id")
_CAUSES = ("replica", "gateway", "cut")


def write_gateway(out: Exposition, current: ClusterView) -> None:
    node = current.node
    own = current.table.nodes.get(node.node_id)
    facts = own.facts.gateway if own is not None and own.facts is not None else None
    out.gauge("gateway_problems", "Problems such as a port that is taken.", len(facts.problems) if facts else 0)
    rejected = {(code,): count for code, count in sorted(node.metrics.traffic.rejected.items())}
    out.counters("gateway_rejected_total", "Requests that reached no service, by error code.", ("reason",), rejected)

    totals = node.metrics.traffic.by_service
    traffic = {(name, id): totals[id] for id, name in node.catalog.value.target_names().items() if id in totals}
    requests = {
        (*service, status): count
        for service, each in traffic.items()
        for status, count in zip(STATUS_CLASSES, each.by_status, strict=True)
    }
    out.counters("gateway_requests_total", "Requests that have ended, by status class.", (*_SERVICE, "code"), requests)
    errors = {
        (*service, cause): count
        for service, each in traffic.items()
        for cause, count in zip(_CAUSES, (each.replica_errors, each.gateway_errors, each.cut_responses), strict=True)
    }
    out.counters("gateway_errors_total", "Requests that failed, by cause.", (*_SERVICE, "cause"), errors)
    text = "Time until the end of a request."
    times = {service: each.duration for service, each in traffic.items()}
    out.histograms("gateway_request_duration_seconds", text, LATENCY_BOUNDS_SECONDS, _SERVICE, times)
    text = "Time until a response body starts."
    times = {service: each.first_byte for service, each in traffic.items()}
    out.histograms("gateway_first_byte_seconds", text, LATENCY_BOUNDS_SECONDS, _SERVICE, times)
    _write_models(out, current)


def _write_models(out: Exposition, current: ClusterView) -> None:
    """No label names a key or an owner, of which there may be thousands."""
    totals = current.node.metrics.traffic.by_model
    labels = (*_SERVICE, "model")
    targets = current.node.catalog.value.target_names()
    models = {(name, id, model): of for id, name in targets.items() for model, of in totals.get(id, {}).items()}
    tokens = {
        (*model, kind): count
        for model, each in models.items()
        for kind, count in (
            ("input", each.input_tokens),
            ("cached", each.cached_tokens),
            ("output", each.output_tokens),
        )
    }
    out.counters("model_tokens_total", "Tokens by type. The input includes the cached ones.", (*labels, "type"), tokens)
    estimated = {model: each.estimated_requests for model, each in models.items()}
    out.counters("model_estimated_requests_total", "Requests whose tokens were estimated.", labels, estimated)
    text = "Time until a stream's first event."
    times = {model: each.first_token for model, each in models.items()}
    out.histograms("model_time_to_first_token_seconds", text, LATENCY_BOUNDS_SECONDS, labels, times)
    text = "A stream's mean time between tokens."
    times = {model: each.per_token for model, each in models.items()}
    out.histograms("model_time_per_output_token_seconds", text, LATENCY_BOUNDS_SECONDS, labels, times)
