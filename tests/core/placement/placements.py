"""Read the placements of a plan."""

from gpulayer.core.placement.plan import Plan


def where(made: Plan) -> dict[str, str]:
    return {f"{placed.job}.{placed.replica}": placed.node for placed in made.placements}
