"""gpulayer quota list, set and remove."""

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.errors import closest
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, note, print_json, print_table
from gpulayer.client.sync import Client
from gpulayer.model.access.owners import token_owner


@Help(examples={"List the quotas.": "gpulayer quota list"})
def quota_list(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """List the owners who have a quota or use GPUs. PAST GPUS is their recent mean, which counts in the queue."""
    found = connection.client().quotas()
    if json:
        print_json(found)
        return
    rows = []
    for each in found:
        most = "-" if each["max_gpus"] is None else f"{each['max_gpus']:g}"
        rows.append(Row((each["owner"], f"{each['held_gpus']:g}", most, f"{each.get('past_gpus', 0):.3g}")))
    print_table(("OWNER", "HELD GPUS", "MAX GPUS", "PAST GPUS"), rows, is_whole_elsewhere=True)


@Help(examples={"Limit an owner to 4 GPUs.": "gpulayer quota set alice --max-gpus 4"})
def quota_set(owner: str, /, *, max_gpus: float, json: Json = False, connection: Connection = LOCAL) -> None:
    """Limit the GPUs that an owner's jobs hold together. Further work waits, and nothing that runs is stopped.

    This is the same limit as `gpulayer policy set --owner OWNER --max-gpus`.

    Parameters
    ----------
    owner
        The name of a user.
    max_gpus
        A number of GPUs, such as 4 or 0.5.
    """
    client = connection.client()
    made = client.set_quota(owner, max_gpus)
    _note_if_unknown(client, owner)
    if json:
        print_json(made)
        return
    note(f"the GPU quota of {owner} is {made['max_gpus']:g}, of which {made['held_gpus']:g} in use")


def _note_if_unknown(client: Client, owner: str) -> None:
    """Point out a name that may be mistyped. It is accepted, because a Unix user is unknown until their first job."""
    known = {token.get("user") or token_owner(token["id"]) for token in client.tokens()} | {client.whoami()["name"]}
    if owner in known or client.jobs("all", owner=owner):
        return
    meant = closest(owner, sorted(known))
    advice = f"did you mean {meant}?" if meant else "gpulayer token list shows the users"
    note(f"note: no token or job belongs to {owner}, so the quota has no effect yet; {advice}")


@Help(examples={"Remove that limit.": "gpulayer quota remove alice"})
def quota_remove(owner: str, /, *, connection: Connection = LOCAL) -> None:
    """Remove an owner's quota. The --max-gpus of everyone then applies, if `policy set` has set one.

    Parameters
    ----------
    owner
        A name from `gpulayer quota list`.
    """
    connection.client().remove_quota(owner)
    note(f"removed the quota of {owner}")
