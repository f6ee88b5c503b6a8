"""The orders of one node, computed from the whole state, to compare with the incremental ones."""

from gpulayer.core.orders.changes import all_orders


def orders_of(state, node):
    return tuple(all_orders(state).get(node, {}).values())
