"""Check that the weights for which a replica was placed here are still on this node's disk."""

from gpulayer.core.replica.messages import Order
from gpulayer.core.serving.environments import JUPYTERLAB
from gpulayer.model.errors import GpulayerError
from gpulayer.model.reasons.files import WEIGHTS_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.trees.weights import key_of, parse_reference
from gpulayer.runtime.weights.fetcher import WeightFetcher


async def check_weights(weights: WeightFetcher | None, node: str, order: Order) -> Reason | None:
    """Return why the replica must wait for its weights again."""
    for reference in order.spec.requirements.weights:
        problem = "they were removed or changed"
        try:
            if weights is not None and await weights.in_thread(weights.store.use, key_of(reference)):
                if parse_reference(reference).name == JUPYTERLAB:
                    await weights.in_thread(weights.store.refresh_script, key_of(reference), "notebook_server.py")
                continue
        except GpulayerError as error:
            problem = error.message
        text = f"{node} no longer has the weights of {parse_reference(reference).name}: {problem}"
        return WEIGHTS_UNAVAILABLE.reason(text)
    if weights is not None:
        weights.warmer.want(order.spec.requirements.weights)
    return None
