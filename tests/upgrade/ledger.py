"""The app with a plain volume."""

import itertools

from app import App
from cluster import Cluster, check, until


class Ledger(App):
    def __init__(self, cluster: Cluster) -> None:
        cluster.cli("old", "node", "set", "node-2", "--label", "role=store")
        super().__init__(cluster, "ledger", "compose.yaml")
        placed = [one.split()[:2] for one in self.running()]
        check(placed == [["node-1", "ledger-web"], ["node-2", "ledger-store"]], f"the containers are {placed}")
        self.backups: dict[str, list[str]] = {}
        self.back_up_volume("old", "live")

    def back_up_volume(self, release: str, consistency: str) -> None:
        backup = self.back_up(release, "volume", "backup", self.volume, "--consistency", consistency)
        self.backups[backup] = list(self.acknowledged)

    def deploy_again(self) -> None:
        """Updates the web service and rolls it back, with each release's CLI."""
        changes = (("second", ["up", "--var", "EDITION=second"]), ("first", ["app", "rollback"]))
        for release, (edition, command) in itertools.product(("old", "new"), changes):
            self.cluster.cli(release, *command)
            until("the replaced container to stop", lambda: len(self.running()) == 2)
            # Only the web service may have a new container.
            self.containers[0] = self.running()[0]
            self.verify(edition)

    def use_volume(self) -> None:
        """Each of these steps stops the store."""
        cluster = self.cluster
        self.back_up_volume("new", "stop")
        cluster.cli("new", "node", "set", "node-1", "--label", "role=store")
        cluster.cli("new", "volume", "move", self.volume, "--to", "node-1")
        self.until_stored("all writes in the moved volume", self.acknowledged)
        check(all(one.startswith("node-1 ") for one in self.running()), "the store did not move")
        self.write("node-2")
        for backup, numbers in self.backups.items():
            cluster.cli("new", "volume", "restore", self.volume, "--backup", backup, "--switch")
            self.until_stored(f"the {len(numbers)} writes of backup {backup}", numbers)
