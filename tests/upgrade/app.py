"""A Compose app of project/ under load: a web service that passes numbers on to a store with a volume."""

import itertools
import threading
import time

from cluster import Cluster, Failed, check, until
from machines import ADDRESSES, containers


class App:
    """Deploys the app with the old release, and writes numbers through each ingress node in turn."""

    def __init__(self, cluster: Cluster, name: str, file: str) -> None:
        self.cluster = cluster
        self.name = name
        self.file = file
        self.volume = f"{name}_data"
        self.acknowledged: list[str] = []
        self.failures: list[str] = []
        self.slowest = 0.0
        self.is_backed_up = False
        self.containers: list[str] = []
        self.stopping = threading.Event()
        self.load = threading.Thread(target=self.keep_writing, daemon=True)

        cluster.cli("old", "up", "-f", file)
        (cluster.home / "ca.pem").write_text(cluster.cli("old", "ingress", "ca"))
        self.until_stored("the route", [])
        for _ in range(10):
            self.write("node-1")
        cluster.cli("old", "exec", f"{name}-store", "--", "sh", "-c", "echo kept >/outside-the-volume")

    def running(self) -> list[str]:
        return containers(self.cluster, self.name)

    def request(self, node: str, query: str = "") -> list[str]:
        host = f"{self.name}.test"
        flags = ["--max-time", "30", "--cacert", "ca.pem", "--resolve", f"{host}:443:{ADDRESSES[node]}"]
        return self.cluster.run("curl", "-fsS", *flags, f"https://{host}/cgi-bin/numbers?{query}").splitlines()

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

    def start_load(self) -> None:
        """From now on, no request may fail and no container may restart."""
        self.containers = self.running()
        self.load.start()

    def end_load(self) -> None:
        self.stopping.set()
        self.load.join()
        self.check_requests()

    def check_requests(self) -> None:
        check(not self.failures, f"{len(self.failures)} requests to {self.name} failed:\n" + "\n".join(self.failures[:20]))

    def verify(self, edition: str = "first") -> str:
        writes = len(self.acknowledged) + 50
        until("more writes", lambda: self.failures or len(self.acknowledged) >= writes)
        self.check_requests()
        served, *stored = self.request("node-1")
        check(served == edition, f"the {served} edition serves instead of the {edition}")
        check(stored[:writes] == self.acknowledged[:writes], f"after {writes} writes, the volume has {stored}")
        now = self.running()
        check(now == self.containers, f"the containers changed from {self.containers} to {now}")
        return f"{self.name} kept {len(now)} containers and {writes} writes, the slowest in {self.slowest:.1f} s"

    def up_unchanged(self, release: str) -> None:
        """A CLI that reads the files or the cluster's defaults differently would change the app's specs."""

        def specs() -> list[object]:
            workloads = self.cluster.items("/workloads")
            return [(one["version"], one["spec"]) for one in workloads if one["name"].startswith(f"{self.name}-")]

        before = specs()
        self.cluster.cli(release, "up", "-f", self.file)
        check(specs() == before, f"an unchanged `up` of the {release} CLI changed {before} to {specs()}")

    def restart_store(self) -> None:
        """The new agent must start the container that the old one created, or its files are lost."""

        def store() -> list[str]:
            return [word for one in self.running() if f" {self.name}-store " in one for word in one.split()[2:]]

        container, started_at = store()
        self.cluster.cli("new", "instance", "restart", f"{self.name}-store-1")
        until("the store's next start", lambda: store()[1:] not in ([], [started_at]))
        self.until_stored("all writes after the restart", self.acknowledged)
        check(store()[0] == container, f"the restart replaced the container of {self.name}'s store")
        kept = self.cluster.cli("new", "exec", f"{self.name}-store", "--", "cat", "/outside-the-volume")
        check(kept == "kept\n", f"the container's file has {kept!r}")

    def until_stored(self, what: str, numbers: list[str]) -> None:
        until(what, lambda: all(self.request(node) == ["first", *numbers] for node in ADDRESSES))

    def backup_ids(self, release: str) -> set[str]:
        return {one["id"] for one in self.cluster.json(release, "volume", "backups", self.volume)["backups"]}

    def back_up(self, release: str, *command: str) -> str:
        """Runs a command that backs up the volume, and returns the ID of that backup."""
        before = self.backup_ids(release) if self.is_backed_up else set()
        self.is_backed_up = True
        self.cluster.cli(release, *command)
        added = self.backup_ids(release) - before
        # The backup setting also takes a new volume's first backup by itself. No write comes between the two.
        check(len(added) == 1 or (len(added) == 2 and not before), f"the new backups of {self.volume} are {added}")
        return min(added)

    def remove(self) -> None:
        self.cluster.cli("new", "down", "--app", self.name)
        until("the containers to stop", lambda: not self.running())
