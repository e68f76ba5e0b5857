"""Starts Leveret for tests: `Broker` is one node, and `Cluster` is several that a test can kill and restart."""

from ._broker import Broker
from ._cluster import Cluster, Node
from ._process import LeveretError, Settings, binary

__all__ = ["Broker", "Cluster", "LeveretError", "Node", "Settings", "binary"]
