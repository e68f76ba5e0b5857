"""The switch of the view of calls in the stored data of version 8 and later: writing it, and checking it."""

from stored_data import Nodes


def write(nodes: Nodes, key: str) -> None:
    """Switches the view on in a new virtual host."""
    assert nodes.apis[0].put(f"/vhosts/calls-{key}").status == 201
    assert nodes.apis[0].put(f"/calls/calls-{key}").status == 204


def check(nodes: Nodes, keys: list[str]) -> None:
    """The view is on in these virtual hosts."""
    for key in keys:
        assert nodes.apis[0].get(f"/calls/calls-{key}").json["enabled"], key
