"""The services that a job names with `--uses`, and the variables by which its program finds them.

For example, `--uses redis` sets $REDIS_HOST and $REDIS_PORT to a port of the gateway on the job's own node.
core/cluster/services/used_services.py looks the name up, and core/gateway/used_ports.py decides where the port leads.
The models of a batch job are not among these, because it waits for them and keeps them loaded (used_models.py).
"""

from typing import Literal

from msgspec import Struct

UseKind = Literal["tcp", "http", "model", "route"]


class UsedService(Struct, frozen=True, kw_only=True):
    """It means whichever live service has this name and this owner, so that service may be submitted again."""

    name: str
    owner: str
    """Empty for a route."""
    kind: UseKind
    prefix: str = ""
    """Of its variables. A model or a route has none, because the job calls it with OpenAI's variables."""

    @property
    def has_port(self) -> bool:
        return self.kind in ("tcp", "http")

    def variables(self, host: str, port: int) -> dict[str, str]:
        found = {f"{self.prefix}_HOST": host, f"{self.prefix}_PORT": str(port)}
        if self.kind == "http":
            found[f"{self.prefix}_URL"] = f"http://{host}:{port}"
        return found

    def is_meant(self, owner: str, name: str, models: tuple[str, ...]) -> bool:
        """Return whether it means a service with this owner, name and model names."""
        if self.kind == "model":
            return owner == self.owner and bool(models) and self.name in (name, *models)
        return self.has_port and (owner, name) == (self.owner, self.name)
