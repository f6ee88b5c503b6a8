"""The responses about single sign-on and people."""

from typing import Annotated, Literal, NotRequired, TypedDict

from gpulayer.model.access.people import Departure, PersonRole
from gpulayer.wire.api.schema import Count, Share, Utc, doc


class SignInOfferJson(TypedDict):
    issuer: Annotated[str | None, doc("The provider. Null if single sign-on is off.")]
    cluster_id: Annotated[str | None, doc("Null if the leader runs a release without single sign-on.")]


class SignInStartJson(TypedDict):
    url: Annotated[str, doc("The provider's page, to open in a browser.")]
    origin: Annotated[str, doc("Where the provider returns the browser, at the path /ui/sign-in.")]
    state: Annotated[str, doc("Ignore a redirect that has another state.")]
    verifier: Annotated[str, doc("A secret. Keep it for the finish, and never put it into a URL.")]


class SignedInJson(TypedDict):
    token: Annotated[str, doc("The secret of an API token. It is not shown again.")]
    name: str
    role: PersonRole
    expires_at_utc: Utc


class SignInSettingsJson(TypedDict):
    issuer: str
    client_id: str
    has_client_secret: bool
    allow: list[str]
    page_urls: list[str]
    redirect_uris: Annotated[list[str], doc("Register these at the provider.")]
    groups_claim: str
    scopes: Annotated[list[str], doc("The scopes that a sign-in requests.")]
    has_ca: bool
    token_seconds: float
    key_seconds: float


class SignInStatusJson(TypedDict):
    settings: Annotated[SignInSettingsJson | None, doc("Null if single sign-on is off.")]


class LeftNotebookJson(TypedDict):
    id: str
    name: str
    is_parked: bool
    gpus: Annotated[Share, doc("The GPUs that it holds or waits for. 0 if it is parked.")]
    node: Annotated[str | None, doc("The node that has its files. Null if it has never started.")]
    size_bytes: Annotated[Count | None, doc("Its disk space there, with packages. Null if the node has not answered.")]


_LEFT_NOTEBOOK = doc("Their notebook, if they have one and can no longer use the cluster.")


class PersonJson(TypedDict):
    name: Annotated[str, doc("The owner of their jobs, secrets and keys.")]
    issuer: str
    subject: str
    email: Annotated[str | None, doc("Null unless the provider has verified it.")]
    role: Annotated[PersonRole | None, doc("From their latest sign-in. Null if it was withdrawn.")]
    removed: bool
    signed_in_at_utc: Utc
    keys_lapse_at_utc: Utc
    keys: Count
    notebook: NotRequired[Annotated[LeftNotebookJson, _LEFT_NOTEBOOK]]


class LoginJson(TypedDict):
    id: str
    role: str
    label: str
    expires_at_utc: Utc | None
    is_usual: Annotated[bool, doc("An extension covers it, unless the request names other logins.")]


class ListedOwner(TypedDict):
    name: str
    email: str | None
    role: Annotated[PersonRole | None, doc("The highest that one of their credentials gives.")]
    removed: bool
    keys: Count
    tokens_today: Count
    tokens_this_month: Count
    outside_tokens_this_month: Annotated[Count, doc("The part that was used at URLs outside the cluster.")]
    state: Annotated[
        Literal["active", "suspended", "ended", "removed", "expired"],
        doc(
            "`active`: they are not locked out, but get in only with one of `ways_in`. `ended`: their end date has "
            "passed. `expired`: their logins have, and they have no other way in."
        ),
    ]
    ways_in: list[Literal["sign-in", "token", "account", "key"]]
    logins: Annotated[list[LoginJson], doc("The API tokens that an admin has created for them.")]
    end_date_utc: Utc | None
    ends_at_utc: Annotated[Utc | None, doc("Their end date or the expiry of their login, whichever comes first.")]
    ends_soon: Annotated[bool, doc("That is within a week.")]
    keys_lapse_at_utc: Annotated[Utc | None, doc("Null unless they sign in.")]
    last_active_at_utc: Annotated[Utc | None, doc("Their last sign-in, change through the API, or use of a key.")]
    live_jobs: Count
    max_gpus: Annotated[Share | None, doc("Their GPU quota.")]
    gpu_hours_this_month: NotRequired[Annotated[float, doc("What counts against their budget in this UTC month.")]]
    can_be_locked_out: Annotated[bool, doc("False for root, the leader's account, and a token without a user.")]
    notes: Annotated[list[str], doc("What an admin should know, such as a way in that cannot be closed.")]
    notebook: NotRequired[Annotated[LeftNotebookJson, _LEFT_NOTEBOOK]]


class BelongingsJson(TypedDict):
    """Each list has at most 100 names."""

    jobs: Annotated[list[str], doc("Their live jobs, without the shared services.")]
    job_count: Count
    held_jobs: Annotated[Count, doc("Those of which nothing more starts while they have no access.")]
    shared_services: Annotated[list[str], doc("Their live services with --shared or --public.")]
    ended_jobs: Annotated[list[str], doc("Their ended jobs that may have files.")]
    ended_job_count: Count
    schedules: list[str]
    secrets: list[str]


class PersonStatusJson(ListedOwner):
    belongings: BelongingsJson
    departure: NotRequired[Annotated[Departure, doc("What a removal or their end date would affect now.")]]


class ExtendedPersonJson(PersonStatusJson):
    extended_logins: list[str]
    extended_keys: list[str]
    is_end_date_moved: bool


class PeopleJson(TypedDict):
    people: list[PersonJson]
    owners: NotRequired[
        Annotated[list[ListedOwner], doc("Every name that has access, jobs, secrets, a limit or recent spending.")]
    ]
    inherits: NotRequired[
        Annotated[dict[str, list[str]], doc("For `check`: what each name already has, such as `2 secrets`.")]
    ]
    unusable: NotRequired[Annotated[dict[str, str], doc("For `check`: the names that no user can have, and why.")]]
    silent_nodes: NotRequired[Annotated[list[str], doc("For `check`: the nodes whose Unix accounts are unknown.")]]


class RemovedPersonJson(TypedDict):
    name: str
    live_jobs: Annotated[Count, doc("Their jobs, which keep running.")]
    secrets: Annotated[Count, doc("Their secrets, which are kept.")]
    cancelled_jobs: NotRequired[Count]
    belongings: NotRequired[BelongingsJson]
    departure: NotRequired[Annotated[Departure, doc("From just before the removal, and before any cancellation.")]]
    notebook: NotRequired[Annotated[LeftNotebookJson, _LEFT_NOTEBOOK]]
    notes: NotRequired[list[str]]
