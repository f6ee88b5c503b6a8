"""Report the tokens that keys have used, with the GPU time of the models that served them."""

from types import SimpleNamespace

from gpulayer.core.cluster.commands import CountTokens
from gpulayer.model.access.keys import Batch
from tests.api.lab import DAY, HOUR, START_UTC, Lab


class Ledger:
    """Every job has held one GPU for three hours."""

    def __init__(self, lab):
        self.lab = lab

    async def totals(self, window, fields, now_ms):
        return SimpleNamespace(milli_ms={(id,): 1000 * 3 * HOUR * 1000 for id in self.lab.state.jobs})


def with_usage():
    lab = Lab(1)
    lab.nodes["gpu1"].more_components["usage"] = Ledger(lab)
    llm = lab.serve(lab.sam, "llm", expose=True, model=["qwen"], shared=True)
    for number, (client, counts) in enumerate(((lab.alice, (2, 100, 40, 100, 1)), (lab.carl, (5, 300, 0, 100, 0))), 1):
        key = client.quietly.post("/v1/tokens", {"role": "invoke", "label": f"app of {client.name}"})["id"]
        lab.do(CountTokens(batches=(Batch("worker", number, {(key, client.name, "qwen", llm): counts}),)))
        lab.wait(2 * HOUR)
    return lab


def test_tokens_are_grouped_as_asked_and_share_the_gpu_time_of_their_model(snapshot):
    lab = with_usage()
    lab.ada.get("/v1/usage/tokens")
    for by in ("model", "hour", "day,hour,day", "day"):
        lab.ada.get(f"/v1/usage/tokens?by={by}", only=("columns", "rows"))
    lab.ada.get(f"/v1/usage/tokens?since_utc={START_UTC + 1.5 * HOUR}&until_utc={START_UTC + DAY}")
    lab.ada.get(f"/v1/usage/tokens?since_utc={START_UTC - DAY}&until_utc={START_UTC - 0.5 * DAY}")
    assert lab.transcript == snapshot


def test_a_user_sees_only_the_labels_of_their_own_keys_and_a_consumer_only_their_own_tokens(snapshot):
    lab = with_usage()
    lab.alice.get("/v1/usage/tokens?by=key", only=("rows",))
    lab.carl.get("/v1/usage/tokens?by=key,owner", only=("rows", "total"))
    lab.carl.get("/v1/allowance", only=("tokens_today", "tokens_this_month"))
    lab.wait(DAY)
    lab.ada.get("/v1/people/alice", only=("tokens_today", "tokens_this_month"))
    (key,) = lab.alice.quietly.get("/v1/tokens")["tokens"]
    assert (key["tokens_today"], key["tokens_this_month"]) == (0, 200)
    assert lab.transcript == snapshot
