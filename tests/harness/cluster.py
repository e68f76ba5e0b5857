"""Several leveret nodes on loopback as one cluster: started, killed, stopped and started again one by one; and what any cluster must prove
in the end, wherever its nodes run (`equal_mirrors`)."""

import json
import shutil
import subprocess
import time

from .servers import Leveret, free_port

CTL_DEADLINE_S = 150


class Cluster:
    """`count` nodes that found a cluster of each other; node n is `nodes[n]`, a `Leveret`."""

    def __init__(self, binary, base, count=3, **settings):
        base.mkdir(parents=True, exist_ok=True)
        self.binary, self.base, self.settings = binary, base, settings
        self.cookie = base / "cookie"
        self.cookie.write_text("a secret of these tests")
        self.cookie.chmod(0o600)
        self.ports = [free_port() for _ in range(count)]
        self.nodes = []
        for _ in range(count):
            self.make(self.ports[len(self.nodes)], self.founders())

    def founders(self):
        return {
            f"cluster_formation.classic_config.nodes.{at + 1}": f"node{at + 1}@127.0.0.1:{port}"
            for at, port in enumerate(self.ports)
        }

    def make(self, port, lists):
        name = f"node{len(self.nodes) + 1}"
        own = {
            "leveret.node_name": f"{name}@127.0.0.1",
            "cluster.listen": f"127.0.0.1:{port}",
            "cluster.cookie_file": str(self.cookie),
            **self.settings,
            **lists,
        }
        self.nodes.append(Leveret(self.binary, self.base / name, settings=own))
        return self.nodes[-1]

    def add(self, alone=False):
        """One more node, not started: it has the founders in its list; `alone` none, so it waits to be told (join_cluster)."""
        return self.make(free_port(), {} if alone else self.founders())

    def start(self):
        """Starts those that do not run, and waits until all serve."""
        stopped = [node for node in self.nodes if node.process is None]
        for node in stopped:
            node.start(wait=False)
        for node in stopped:
            node.wait_serving()
        return self

    def url(self):
        """The addresses of all nodes, as tests/spec takes them."""
        return ",".join(node.url() for node in self.nodes)

    def ctl(self):
        """The command line of the second node: what it shows and does is the whole cluster's."""
        return self.nodes[1].ctl()

    @property
    def process(self):
        """Of the nodes that were started, the first that has ended, or any."""
        started = [node.process for node in self.nodes if node.process is not None]
        return next((process for process in started if process.poll() is not None), (started or [None])[0])

    @process.setter
    def process(self, process):
        for node in self.nodes:
            node.process = process

    def look(self):
        """Notices the end of a node; returns its exit code, None while all run."""
        codes = [node.look() for node in self.nodes]
        return next((code for code in codes if code is not None), None)

    def report(self, lines=100):
        return "\n".join(node.report(lines) for node in self.nodes)

    def kill(self):
        for node in self.nodes:
            node.kill()

    def close(self):
        for node in self.nodes:
            node.close()


def name_of(node):
    return node.settings["leveret.node_name"]


def wipe(node):
    """The disk of a node that does not run is replaced by an empty one."""
    shutil.rmtree(node.data_dir)


def ctl(node, *words, code=0):
    """`leveret ctl` for a node: what it wrote, both streams. The exit code must be `code`, unless that is None."""
    done = subprocess.run(
        [node.binary, "ctl", "--data-dir", str(node.data_dir), *words],
        capture_output=True,
        text=True,
        timeout=CTL_DEADLINE_S,
        check=False,
    )
    assert code is None or done.returncode == code, f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def rows(node, verb, *columns):
    """What a verb lists, as objects."""
    return json.loads(ctl(node, "--quiet", "--formatter", "json", verb, *columns))


def status(node):
    """`cluster_status` as an object."""
    return json.loads(ctl(node, "cluster_status", "--formatter", "json"))


def runs(node):
    return node.process is not None and node.process.poll() is None


def compared(node, timeout_s=30):
    """What `check_mirrors` of a node says, as an object; None if it is no answer (the node does not serve)."""
    words = [node.binary, "ctl", "--data-dir", str(node.data_dir), "check_mirrors"]
    words += ["--formatter", "json", "--timeout", str(timeout_s)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=CTL_DEADLINE_S, check=False)
    try:
        said = json.loads(done.stdout or done.stderr)
    except ValueError:
        return None
    assert done.returncode == {"ok": 0, "error": 69, "unknown": 75}[said["result"]], said
    return said


def equal_mirrors(nodes, deadline_s=90):
    """Every group's mirrors on those of `nodes` that run are equal to the byte at an equal index. Returns how many groups were compared: 0 if
    there is no majority to say so."""
    names = {name_of(node) for node in nodes if runs(node)}
    deadline = time.monotonic() + deadline_s
    while True:
        said = next((said for said in map(compared, filter(runs, nodes)) if said), None)
        groups = said["groups"] if said else []
        differ = [group for group in groups if group["result"] == "different"]
        assert not differ, f"mirrors differ: {differ}"
        # A node that does not run answers nothing, and is not asked for.
        open_ = [
            group
            for group in groups
            if [m for m in group["members"] if m["state"] != "seen" and m["node"] in names]
            or len({m["index"] for m in group["members"] if m["state"] == "seen"}) != 1
        ]
        # A placed group may lack its majority while the others have theirs.
        waiting = [g for g in open_ if g["group"] % 256 >= 32 and sum(m["node"] in names for m in g["members"]) * 2 <= len(g["members"])]
        if groups and open_ == waiting:
            return len(groups) - len(waiting)
        members = {m["node"] for group in groups for m in group["members"]}
        if len(members & names) * 2 <= len(members):
            return 0
        assert time.monotonic() < deadline, f"mirrors could not be compared: {said}"


def balance_leaders(nodes, deadline_s=150):
    """Spreads the leaders of the base groups, so that none moves during a test. After a node's start they move one a second, and each move
    can flag first deliveries as redelivered. One `rebalance` is not enough: it ends after 10 s, and skips a node that is not ready to lead."""
    deadline = time.monotonic() + deadline_s

    def is_even(groups):
        counts = [sum(group["leader"] == name_of(node) for group in groups) for node in nodes]
        return sum(counts) == len(groups) and max(counts) - min(counts) <= 1

    while True:
        ctl(nodes[0], "rebalance", "all", code=None)
        groups = status(nodes[0])["groups"]
        durable, transient = ([group for group in groups if first <= group["group"] < first + 32] for first in (256, 512))
        if durable and all(map(is_even, (durable, transient, durable + transient))):
            return
        assert time.monotonic() < deadline, f"the leaders are not balanced: {groups}"
        time.sleep(0.1)


def wait_for_voters(node, count, deadline_s=60):
    """Waits until every group has so many voters, nobody who only learns, and no change under way, and returns the status."""
    deadline = time.monotonic() + deadline_s
    while True:
        seen = status(node)
        groups = seen["groups"]
        settled = lambda g: len(g["members"]) == count and all(m["voter"] for m in g["members"]) and not g["changing"]
        # A node is recorded as a member only after its last promotion.
        joined = sum(state != "joining" for state in seen["membership"].values())
        if groups and all(map(settled, groups)) and joined >= count:
            return seen
        assert time.monotonic() < deadline, f"not {count} voters everywhere: {seen}"
        time.sleep(0.1)
