"""What `gpulayer notebook` says about the notebook's place: where it opens, and where it could move."""

from gpulayer.cli.render import note, note_hint
from gpulayer.client.connecting.address import UnixSocket
from gpulayer.client.internal import transport_of
from gpulayer.client.sync import Client, Job
from gpulayer.model.locations import USER_SOCKET
lazy from gpulayer.wire.api.responses.notebooks import NotebookJson


def note_directory(client: Client, job: Job) -> None:
    """On her own daemon, a person expects the directory and the environment of her shell, as with Jupyter itself."""
    address = transport_of(client).address
    if not isinstance(address, UnixSocket) or address.path == USER_SOCKET:
        return
    placed = (each for each in job.status()["replicas"] if each["sandbox"])
    place = next((f" ({each['sandbox']}/work on {each['node']})" for each in placed), "")
    note(f"note: the notebook opens in its own directory{place}, and has its own Python environment")
    note_hint("to use your current directory and environment instead: gpulayer run jupyter lab")


class MoveNotes:
    """Prints each offer of a move once."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._shown: str | None = None

    def check(self) -> None:
        self.show(self._client.notebook())

    def show(self, notebook: NotebookJson) -> None:
        move = notebook.get("move")
        if move is None or move["node"] == self._shown:
            return
        self._shown = move["node"]
        note(f"note: {move['text']}")
        note_hint(f"to move it: gpulayer job move {notebook['name']} {move['node']}")
