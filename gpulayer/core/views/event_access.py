"""Show a reader only as much of an event as the API would show them of its subject."""

from msgspec.structs import replace

from gpulayer.model.state.event import CHANGES, HOLDER, Event


def shown_to(event: Event, role: str, name: str) -> Event | None:
    """Return the event, with its changes in its text if the reader may see them. None hides the event."""
    if not _may_see(event, role, name):
        return None
    data = dict(event.data)
    if CHANGES not in data:
        return event
    if not _may_see_changes(event, role, name):
        return replace(event, data=tuple(each for each in event.data if each[0] != CHANGES))
    author = f" (by {data['by']})" if "by" in data else ""
    return replace(event, text=f"{event.text.removesuffix(author)} [{data[CHANGES]}]{author}")


def _may_see(event: Event, role: str, name: str) -> bool:
    data = dict(event.data)
    noun = event.kind.partition(".")[0]
    if noun == "secret":
        return role == "admin" or data.get("owner") == name
    if role != "user":
        return True
    if noun == "person":
        return data.get("person") == name
    is_of_one_key = event.kind == "key.budget_spent" and "key" in data
    if noun in ("token", "join_token") or is_of_one_key:
        return data.get(HOLDER) == name
    return True


def _may_see_changes(event: Event, role: str, name: str) -> bool:
    if event.kind == "sign_in.set":
        return role == "admin"
    if not event.job:
        return True
    # The same readers as for the job's specification.
    if role == "user":
        return dict(event.data).get(HOLDER) == name
    return role in ("admin", "submit")
