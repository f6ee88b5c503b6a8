"""Build and open the JupyterLab that each person can have. Pure; model/serving/notebooks.py recognizes one.

For example, alice asks for a notebook. optional/notebooks/operations.py stores a random *seed* as her secret, and
submits the service notebook-alice. Its node installs JupyterLab as it does an engine, and runs
runtime/weights/notebook_server.py. That script and the leader each derive Jupyter's token from the seed, so no
operation returns a secret's value.

Her link has two credentials in its fragment, which a browser sends to no server or proxy. The gateway's sign-in page
takes the key, and passes the token on to the notebook's entry page, which signs in to Jupyter.
"""

import hmac

from gpulayer.core.serving.environments import JUPYTERLAB
from gpulayer.core.views.addresses import http_url
from gpulayer.model.access.principal import Principal
from gpulayer.model.errors import Refused
from gpulayer.model.ids import JobId, TokenId
from gpulayer.model.serving.gateway import GatewayFacts
from gpulayer.model.serving.notebooks import KEY_LABEL as KEY_LABEL
from gpulayer.model.serving.notebooks import SECRET as SECRET
from gpulayer.model.serving.notebooks import SECRET_REFERENCE, link_keys
from gpulayer.model.serving.notebooks import is_notebook as is_notebook
from gpulayer.model.serving.notebooks import notebook_name as notebook_name
from gpulayer.model.state.cluster import ClusterState, Job

# An open tab stops working when its key expires, and a cell may run over a weekend.
LINK_SECONDS = 7 * 86400
# Each link has a key of its own, and must not use up the 100 that a person may create.
LINKS_MAX = 10


def new_notebook(owner: str) -> dict[str, object]:
    """Return the specification of a notebook without GPUs, as POST /v1/jobs takes it."""
    name = notebook_name(owner)
    return {
        "kind": "service",
        "name": name,
        "command": ["sh", "-c", 'exec "$GPULAYER_WEIGHTS/bin/python" -I "$GPULAYER_WEIGHTS/notebook_server.py"'],
        "weights": [f"env://{JUPYTERLAB}"],
        "secrets": [SECRET_REFERENCE],
        "stateful": True,
        "expose": True,
        "private": True,
        # The same paths then work with and without a host name of its own.
        "keep_prefix": True,
        # A restart would end the kernels.
        "check": {"path": f"/s/{name}/api", "restart_after": 0},
    }


def notebook_of(state: ClusterState, owner: str, user: str | None) -> Job | None:
    """Return an owner's live notebook. `user` is set for the role user. Raises Refused if a job is in the way."""
    name = notebook_name(owner)
    job = next((each for each in state.live_jobs_named(name) if each.owner == owner or each.spec.is_exposed), None)
    if job is None:
        return None
    if job.stopping is not None:
        hint = f"wait until it has stopped: gpulayer job wait {job.id}"
        raise Refused(f"the earlier job {name} is still stopping", hint=hint, code="job_stopping")
    if job.owner != owner:
        message = f"the name {name} is used by job {job.id} of {job.owner or 'another owner'}"
        raise Refused(message, hint="ask its owner or an admin to cancel that job", code="name_in_use")
    if not Principal(owner=owner, user=user).may_change(job.principal):
        message = f"{name} was started with another role, and does not run under your account"
        raise Refused(message, hint="ask an admin to copy its files and to cancel it", code="name_in_use")
    if not is_notebook(job):
        message = f"the name {name} is used by your job {job.id}, which gpulayer notebook has not made"
        hint = f"keep using that job, or copy its files with `gpulayer job cp {name}:. old` and then cancel it"
        raise Refused(message, hint=hint, code="name_in_use")
    return job


def notes_on_ended(state: ClusterState, owner: str) -> list[str]:
    """Say where the files of a cancelled notebook are, because its successor starts without them."""
    own = (job for job in state.jobs.values() if job.owner == owner and is_notebook(job))
    ended = [job for job in own if not job.is_live and job.attempts]
    if not ended:
        return []
    last = max(ended, key=lambda job: job.submitted_at_index)
    command = f"gpulayer job files {last.name} --load {last.id}"
    return [f"your earlier notebook has ended, so this one starts empty; to get the old files back: `{command}`"]


def surplus_keys(state: ClusterState, job: Job) -> list[TokenId]:
    """Return the keys of the oldest links, which are revoked once there are more than LINKS_MAX."""
    return link_keys(state, job)[:-LINKS_MAX]


def jupyter_token(seed: str, job: JobId) -> str:
    """Return the token that notebook_server.py computes. Installed copies of that script never change."""
    return hmac.new(seed.encode(), job.encode(), "sha256").hexdigest()


def link_to(gateway: GatewayFacts, name: str, key: str, token: str) -> str:
    # Without a domain, a proxy sandboxes every service's pages, and JupyterLab works only at the node's own address.
    origin = http_url(gateway, name, by_domain=True).rstrip("/") if gateway.domain else gateway.url
    return f"{origin}/.gpulayer/sign-in?next=/s/{name}/static/open.html#{key}&{token}"
