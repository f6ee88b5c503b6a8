"""gpulayer notification list, set, test and remove."""

import time
from typing import Annotated, Literal, TypeAlias

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, ago, note, print_json, print_table
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.state.notification import TROUBLE

_Name: TypeAlias = Annotated[str, Parameter(help="The destination's name, which jobs give to --notify.")]
# A request's time limit, and the longest pause during a storm.
_TEST_SECONDS_MAX = 75.0


@Help(examples={"List the destinations.": "gpulayer notification list"})
def notification_list(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """List the destinations, with what waits for each and why."""
    found = connection.client().destinations()
    if json:
        print_json(found)
        return
    rows = []
    for each in found:
        events = "default" if tuple(each["events"]) == TROUBLE else ",".join(each["events"]) or "none"
        state = (str(each["pending"]), ago(each["delivered_at_utc"]), each["problem"] or "-")
        rows.append(Row((each["name"], each["format"], events, *state)))
    print_table(("DESTINATION", "FORMAT", "EVENTS", "PENDING", "DELIVERED", "PROBLEM"), rows, is_whole_elsewhere=True)


@Help(
    examples={
        "Post to Slack. The secret SLACK_URL holds the webhook's URL.": (
            "gpulayer notification set team --format slack --webhook-secret SLACK_URL"
        ),
        "Post signed JSON events.": (
            "gpulayer notification set ops --webhook https://example.org/hook --signing-secret KEY"
        ),
        "Send only one kind of event.": (
            "gpulayer notification set pager --format slack --webhook-secret URL --event node.lost"
        ),
    }
)
def notification_set(
    name: _Name,
    /,
    *,
    webhook: str | None = None,
    webhook_secret: str | None = None,
    format: Literal["json", "slack"] = "json",
    signing_secret: str | None = None,
    event: tuple[str, ...] = (),
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Create or replace a destination of notifications.

    Parameters
    ----------
    webhook
        The URL to post to.
    webhook_secret
        The name of your secret that holds the URL. Use this for Slack, whose URLs are passwords.
    format
        json posts signed events. slack posts a message. Default: json.
    signing_secret
        The name of your secret that signs the requests. Required for json.
    event
        A kind of event to send, such as node.lost. Repeatable. With none, it gets only the events of the jobs that
        name it. Default: all but job.succeeded, job.cancelled, job.interrupted and results.expired.
    """
    if format == "json" and signing_secret is None:
        hint = "store a random text with gpulayer secret set NAME and give that name, or use --format slack"
        raise InvalidRequest("--signing-secret is required for the format json", hint=hint)
    events = [each for each in event if each and each != "none"] if event else None
    made = connection.client().set_destination(
        name,
        webhook=webhook,
        webhook_secret=webhook_secret,
        format=format,
        signing_secret=signing_secret,
        events=events,
    )
    print_json(made) if json else note(f"set {name}; try it with gpulayer notification test {name}")


@Help(examples={"Send a test event.": "gpulayer notification test team"})
def notification_test(name: _Name, /, *, connection: Connection = LOCAL) -> None:
    """Send a test event, and report whether it was delivered."""
    client = connection.client()
    before = client.test_destination(name)
    ends_at = time.monotonic() + _TEST_SECONDS_MAX
    found = before
    while found["pending"] and found["delivered_at_utc"] == before["delivered_at_utc"]:
        if found["problem"] or time.monotonic() > ends_at:
            hint = "it is retried after a pause; see gpulayer notification list"
            raise GpulayerError(f"the test was not delivered: {found['problem'] or 'it is still queued'}", hint=hint)
        time.sleep(0.1)
        found = next((each for each in client.destinations() if each["name"] == name), found)
    note(f"{name} has accepted the test")


@Help(examples={"Remove a destination.": "gpulayer notification remove team"})
def notification_remove(name: _Name, /, *, connection: Connection = LOCAL) -> None:
    """Remove a destination, and the events that wait for it."""
    connection.client().remove_destination(name)
    note(f"removed the destination {name}")
