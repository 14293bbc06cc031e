"""The app with fail-over, which the cluster's backup setting covers."""

from app import App
from cluster import Cluster, check, until

# The drill takes the backups itself. A scheduled one would stop the other app's store.
ON_LEAP_DAYS = "0 0 29 2 *"


class Journal(App):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster, "journal", "journal.yaml")
        self.until_protected()
        flags = ["--schedule", ON_LEAP_DAYS, "--recovery-file", "recovery.json"]
        cluster.cli("old", "cluster", "backups", "set", f"{cluster.home}/store", *flags)
        self.old_backup = self.back_up("old", "cluster", "backups", "now")
        self.in_old_backup = list(self.acknowledged)

    def until_protected(self) -> None:
        until("a standby that is ready", lambda: self.cluster.call("GET", f"/volumes/{self.volume}")["standby"]["ready"])

    def verify(self, edition: str = "first") -> str:
        self.until_protected()
        return super().verify(edition)

    def primary(self) -> str:
        (node,) = (one.split()[0] for one in self.running() if one.split()[1] == "journal-store")
        return node

    def back_up_under_load(self) -> None:
        self.back_up("new", "cluster", "backups", "now")
        self.verify()

    def fail_over(self) -> None:
        """Switches to the standby, and then cuts off the new primary's node."""
        cluster, first = self.cluster, self.primary()
        cluster.cli("new", "volume", "promote", self.volume)
        self.until_stored("all writes after the switch", self.acknowledged)
        second = self.primary()
        check(second != first, "the store did not move to its standby")

        self.until_protected()
        cluster.run("ip", "link", "set", second, "nomaster")
        until("the takeover", lambda: self.request(first) == ["first", *self.acknowledged])
        self.write(first)
        cluster.run("ip", "link", "set", second, "master", "nodes")
        self.until_stored("both nodes to serve again", self.acknowledged)
        self.until_protected()

    def restore_old_backup(self) -> None:
        self.cluster.cli("new", "volume", "restore", self.volume, "--backup", self.old_backup, "--switch")
        self.until_stored("the writes of the old release's backup", self.in_old_backup)
        self.until_protected()
