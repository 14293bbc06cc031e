"""Carries the Compose app in project/ across the upgrade, with its route, its volume and a backup."""

import itertools
import shutil
import threading
import time
from pathlib import Path

from cluster import Cluster, Failed, check, until
from machines import ADDRESSES, containers, docker


class App:
    """Deploys the app and backs it up with the old release, then writes numbers through each ingress node in turn."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.acknowledged: list[str] = []
        self.failures: list[str] = []
        self.slowest = 0.0
        home = cluster.home
        shutil.copytree(Path(__file__).parent / "project", home, dirs_exist_ok=True)
        cluster.run("install", "-D", shutil.which("busybox") or "busybox", "image/bin/busybox")
        docker(cluster, "node-1", "build", "--tag", "localhost/ledger:1", "image")
        cluster.cli("old", "node", "set", "node-2", "--label", "role=store")
        cluster.cli("old", "up")
        (home / "ca.pem").write_text(cluster.cli("old", "ingress", "ca"))
        until("the route", lambda: all(self.request(node) == ["first"] for node in ADDRESSES))
        self.containers = containers(cluster)
        placed = [one.split()[:2] for one in self.containers]
        check(placed == [["node-1", "ledger-web"], ["node-2", "ledger-store"]], f"the containers are {placed}")
        self.volume: str = cluster.items("/volumes")[0]["name"]
        (home / "store").mkdir()
        (home / "password").write_text("the password of the drill's backups")
        cluster.cli("old", "volume-store", "set", "default", "--url", f"{home}/store", "--password-file", "password")
        for _ in range(10):
            self.write("node-1")
        self.backups: dict[str, list[str]] = {}
        self.back_up("old", "live")
        self.stopping = threading.Event()
        self.load = threading.Thread(target=self.keep_writing, daemon=True)
        self.load.start()

    def request(self, node: str, query: str = "") -> list[str]:
        flags = ["--max-time", "30", "--cacert", "ca.pem", "--resolve", f"ledger.test:443:{ADDRESSES[node]}"]
        return self.cluster.run("curl", "-fsS", *flags, f"https://ledger.test/cgi-bin/numbers?{query}").splitlines()

    def write(self, node: str) -> None:
        number, start = str(len(self.acknowledged) + len(self.failures)), time.monotonic()
        response = self.request(node, number)
        check(response[1:] == [number], f"write {number} through {node} returned {response}")
        self.acknowledged.append(number)
        self.slowest = max(self.slowest, time.monotonic() - start)

    def keep_writing(self) -> None:
        for node in itertools.cycle(ADDRESSES):
            if self.stopping.wait(0.03):
                return
            try:
                self.write(node)
            except Failed as error:
                self.failures.append(f"{time.strftime('%T', time.gmtime())} {error}")

    def check_requests(self) -> None:
        check(not self.failures, f"{len(self.failures)} requests failed:\n" + "\n".join(self.failures[:20]))

    def verify(self, edition: str = "first") -> str:
        writes = len(self.acknowledged) + 50
        until("more writes", lambda: self.failures or len(self.acknowledged) >= writes)
        self.check_requests()
        served, *stored = self.request("node-1")
        check(served == edition, f"the {served} edition serves instead of the {edition}")
        check(stored[:writes] == self.acknowledged[:writes], f"after {writes} writes, the volume has {stored}")
        now = containers(self.cluster)
        check(now == self.containers, f"the containers changed from {self.containers} to {now}")
        return f"{len(now)} containers kept, {writes} writes, the slowest in {self.slowest:.1f} s"

    def deploy_again(self) -> None:
        self.cluster.cli("new", "up")
        self.verify()
        for edition, command in (("second", ["up", "--var", "EDITION=second"]), ("first", ["app", "rollback"])):
            self.cluster.cli("new", *command)
            until("the replaced container to stop", lambda: len(containers(self.cluster)) == 2)
            # Only the web service may have a new container.
            self.containers[0] = containers(self.cluster)[0]
            self.verify(edition)

    def back_up(self, release: str, consistency: str) -> None:
        self.cluster.cli(release, "volume", "backup", self.volume, "--consistency", consistency)
        listed = self.cluster.json(release, "volume", "backups", self.volume)["backups"]
        (added,) = {one["id"] for one in listed} - self.backups.keys()
        self.backups[added] = list(self.acknowledged)

    def until_stored(self, what: str, numbers: list[str]) -> None:
        until(what, lambda: all(self.request(node)[1:] == numbers for node in ADDRESSES))

    def use_volume(self) -> None:
        """Each of these steps stops the store, so the load ends first."""
        cluster = self.cluster
        self.stopping.set()
        self.load.join()
        self.check_requests()
        self.back_up("new", "stop")
        cluster.cli("new", "node", "set", "node-1", "--label", "role=store")
        cluster.cli("new", "volume", "move", self.volume, "--to", "node-1")
        self.until_stored("all writes in the moved volume", self.acknowledged)
        check(all(one.startswith("node-1 ") for one in containers(cluster)), "the store did not move")
        self.write("node-2")
        for backup, numbers in self.backups.items():
            cluster.cli("new", "volume", "restore", self.volume, "--backup", backup, "--switch")
            self.until_stored(f"the {len(numbers)} writes of backup {backup}", numbers)
