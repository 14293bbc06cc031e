"""A bundle's process, which restarts if the new release renders its spec differently."""

import json

import records
from cluster import NODES, Cluster, check, until


class Bundles:
    """Both bundles are on one node. Each start of their processes appends to a file in the cluster's directory."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        for name in ("steady", "changing"):
            script = f'echo "$$ $WORD $PASSWORD" >> {cluster.home}/{name}.starts; exec sleep 3600'
            env = {"WORD": "${setting.word}", "PASSWORD": "${secret:password}"}
            process = {"command": ["sh", "-c", script], "env": env, "user": "65530", "workingDir": "/"}
            bundle = {"name": name, "settings": {"word": "first"}, "instances": {"main": process}}
            (cluster.home / "bundle.json").write_text(json.dumps(bundle))
            cluster.cli("old", "bundle", "apply", "-f", "bundle.json")
            cluster.cli("old", "bundle", "assign", name, "--node", NODES[0])
        self.pid = int(self.until_started("steady", "first").split()[0])

    def starts(self, name: str) -> list[str]:
        path = self.cluster.home / f"{name}.starts"
        return path.read_text().splitlines() if path.exists() else []

    def until_started(self, name: str, word: str) -> str:
        ending = f" {word} {records.SECRET}"
        return until(f"bundle {name} to start", lambda: next((one for one in self.starts(name) if one.endswith(ending)), None))

    def verify(self, probe: int) -> None:
        """A change to the other bundle makes the cluster render both again."""
        self.cluster.cli("old", "bundle", "assign", "changing", "--node", NODES[0], "--set", f"word={probe}")
        self.until_started("changing", str(probe))
        starts = self.starts("steady")
        check(len(starts) == 1 and records.is_running(self.pid), f"the bundle's process is gone or has restarted: {starts}")

    def remove(self) -> None:
        for name in ("steady", "changing"):
            self.cluster.cli("new", "bundle", "unassign", name, "--node", NODES[0])
        until("the bundle's process to stop", lambda: not records.is_running(self.pid))
