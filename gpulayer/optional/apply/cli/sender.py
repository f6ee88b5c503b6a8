"""Send the description of some files to the cluster."""

import os

from gpulayer.client.internal import request_json
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError
from gpulayer.optional.apply.cli.files import Files
from gpulayer.optional.apply.cli.to_json import Converter
from gpulayer.wire.api.fields import Json
lazy from gpulayer.wire.api.responses.administration import AppliedJson


class Sender:
    def __init__(self, client: Client, files: Files, *, prune: bool, adopt: bool) -> None:
        self._client = client
        self._files = files
        self._converter = Converter(client, files)
        self._converter.convert()
        self._body: Json = {
            "set": files.set_name,
            "description": self._converter.description,
            "prune": prune,
            "adopt": adopt,
            "hand_over": True,
            "source": _source_of(files),
        }

    @property
    def has_local_files(self) -> bool:
        return bool(self._converter.with_files)

    def preview(self) -> AppliedJson:
        found = self.send(dry_run=True)
        changed_bundles = [
            (change["path"], each["before"])
            for change in found["changes"]
            for each in change["differences"]
            if each["key"] == "bundle" and each["before"] is not None
        ]
        kept = [self._converter.keep_whole_bundle(path, digest) for path, digest in changed_bundles]
        return self.send(dry_run=True) if any(kept) else found

    def upload(self, preview: AppliedJson) -> None:
        for change in preview["changes"]:
            if change["path"] in self._converter.with_files and change["action"] != "remove":
                self._converter.upload(change["path"])

    def commit(self) -> AppliedJson:
        """Make all the changes that do not have to wait for a new service."""
        found = self.send(dry_run=False)
        for _ in range(found["remaining"]):  # each request makes at least one change
            if found["remaining"]:
                found = combined(found, self.send(dry_run=False))
        return found

    def send(self, *, dry_run: bool) -> AppliedJson:
        try:
            found: AppliedJson = request_json(self._client, "POST", "/v1/apply", self._body | {"dry_run": dry_run})
        except GpulayerError as error:
            raise self._files.located(error) from None
        return found


def combined(first: AppliedJson, second: AppliedJson) -> AppliedJson:
    """Return the result of two requests of one apply."""
    found = first.copy()
    found["changes"], found["remaining"] = first["changes"] + second["changes"], second["remaining"]
    found["awaited"] = list({each["job_id"]: each for each in first["awaited"] + second["awaited"]}.values())
    found["handovers"] = list({each["old"][0]: each for each in first["handovers"] + second["handovers"]}.values())
    return found


def _source_of(files: Files) -> Json:
    paths: dict[str, list[str]] = {}
    for path, entry in files.entries.items():
        paths.setdefault(os.path.basename(entry.file), []).append(path)
    found: Json = {"files": [{"name": name, "paths": each} for name, each in paths.items()], "is_named": files.is_named}
    # A file that has only the set's name stands for the whole set.
    if files.unread is not None and files.entries:
        found["only_file"] = os.path.basename(files.read[0])
        found["other_files"] = list(map(os.path.basename, files.unread))
    return found
