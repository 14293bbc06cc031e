"""Upgrades a running cluster from the last release under load, as docs/guides/upgrade.md describes.

It checks that no record or acknowledged write is lost, that no instance restarts, and that no request to an app and no
call of the old CLI fails. Start it with tests/upgrade/run.
"""

import http.server
import itertools
import json
import threading
from collections.abc import Callable, Iterable
from pathlib import Path

import machines
import records
from app import App
from bundles import Bundles
from cluster import NODES, REPLICAS, Cluster, Failed, check, main, say, until
from journal import Journal
from ledger import Ledger
from lifecycle import Lifecycle


class Load(threading.Thread):
    """Creates principals through each replica in turn, and remembers which were acknowledged."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(daemon=True)
        self.cluster = cluster
        self.acknowledged: list[str] = []
        self.refused = 0
        self.stopping = threading.Event()

    def run(self) -> None:
        for number in itertools.count():
            if self.stopping.wait(0.03):
                return
            try:
                self.cluster.call("POST", "/principals", {"name": f"load-{number}"}, REPLICAS[number % 3])
                self.acknowledged.append(f"load-{number}")
            except Failed:
                self.refused += 1


class OldCli(threading.Thread):
    """Writes and reads with the old CLI. That tries the next replica, so no call may fail."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(daemon=True)
        self.cluster = cluster
        self.calls = 0
        self.failures: list[str] = []
        self.stopping = threading.Event()

    def run(self) -> None:
        while not self.stopping.wait(0.3):
            name = f"cli-{self.calls}"
            try:
                self.cluster.cli("old", "principal", "create", name)
                self.cluster.cli("old", "principal", "show", name)
            except Failed as error:
                self.failures.append(str(error))
            self.calls += 2

    def verify(self) -> None:
        check(self.is_alive() and not self.failures, "calls of the old CLI failed:\n" + "\n".join(self.failures[:20]))
        for kind in ("node", "workload", "instance", "volume", "job", "schedule", "tenant", "bundle"):
            self.cluster.cli("old", kind, "ls")
        self.cluster.cli("old", "cluster", "status")
        content = self.cluster.cli("old", "exec", "config", "--", "cat", "app.conf")
        check(content == "a = ${b}\n", f"the old CLI read {content!r} in an instance")


class Receiver(http.server.BaseHTTPRequestHandler):
    """A webhook receiver that fails until it is opened."""

    opened = threading.Event()
    received = threading.Event()

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        is_open = self.opened.is_set()
        self.send_response(204 if is_open else 503)
        self.end_headers()
        if is_open and b"queued" in body:
            self.received.set()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Drill:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.lifecycle = Lifecycle(cluster)
        self.bundles = Bundles(cluster)
        self.before = records.read(cluster)
        # After the records are read, so that they do not include a task that is about to end.
        self.lifecycle.start_schedule()
        self.lifecycle.start_sweep()
        self.starts = self.started()
        statuses = [one["status"] for one in self.before["/instances"].values()]
        self.pids = [status["pid"] for status in statuses if status["phase"] == "healthy"]
        self.load = Load(cluster)
        self.old_cli = OldCli(cluster)
        self.probes = 0
        self.failed_steps: list[str] = []

    def started(self) -> list[str]:
        lines = (self.cluster.home / "starts").read_text().splitlines()
        return [line for line in lines if not line.startswith("probe-")]

    def probe(self) -> None:
        """Creates, scales, updates and removes a workload, each through another replica."""
        cluster, name = self.cluster, f"probe-{self.probes}"
        through = [REPLICAS[(self.probes + step) % 3] for step in range(4)]
        self.probes += 1
        task = {"env": {"PASSWORD": {"secret": "password"}}}
        spec = records.workload(cluster, name, 1, task=task, ports=[{"name": "http"}], update={"maxSurge": 3})
        cluster.call("PUT", f"/workloads/{name}", spec, through[0])
        records.settled(cluster, name, 1)
        cluster.call("POST", f"/workloads/{name}/scale", {"count": 3}, through[1])
        first = records.settled(cluster, name, 3)
        ports = [one["ports"]["http"] for one in cluster.items("/instances") if one["ports"].get("http")]
        check(len(ports) == len(set(ports)), f"a port is assigned twice: {ports}")
        # Each schedulable node has an instance of `fixed` on this port.
        clash = records.workload(cluster, f"{name}-clash", 1, ports=[{"name": "admin", "port": 9000}])
        cluster.call("PUT", f"/workloads/{name}-clash", clash, through[2])
        spec["task"]["env"]["RELEASE"] = "2"
        cluster.call("PUT", f"/workloads/{name}", {**spec, "count": 3}, through[2])
        records.settled(cluster, name, 3, replaced=first)
        phases = [one["status"]["phase"] for one in cluster.items("/instances") if one["workload"] == clash["name"]]
        check(phases == ["pending"], f"an instance whose fixed port is taken is {phases}")
        for removed in (name, clash["name"]):
            cluster.call("DELETE", f"/workloads/{removed}", replica=through[3])
            records.settled(cluster, removed, 0)
        starts = [line for line in (cluster.home / "starts").read_text().splitlines() if line.startswith(f"{name} ")]
        check(len(starts) == 6 and all(line.endswith(records.SECRET) for line in starts), f"{name} started as {starts}")

    def unchanged(self) -> bool:
        for replica in REPLICAS:
            acknowledged = set(self.load.acknowledged)
            now = records.read(self.cluster, replica)
            lost = acknowledged - {one["name"] for one in now["/principals"].values()}
            if lost:
                raise SystemExit(f"replica {replica} lacks acknowledged writes: {sorted(lost)}")
            records.compare(self.before, now)
        return True

    def verify(self, step: str) -> None:
        writes = len(self.load.acknowledged)
        until("ready nodes", lambda: all(one["status"]["phase"] == "ready" for one in self.cluster.items("/nodes")))
        self.probe()
        self.lifecycle.verify(self.probes)
        self.bundles.verify(self.probes)
        self.old_cli.verify()
        try:
            until("unchanged records", self.unchanged, 20)
        except Failed as error:
            # Continue, so that one run shows the differences of every step.
            say(f"{step}: {error}")
            self.failed_steps.append(step)
        check(self.started() == self.starts, f"instances started again: {self.started()[len(self.starts) :]}")
        for pid in self.pids:
            check(records.is_running(pid), f"process {pid} is gone")
        for name, process in self.cluster.running.items():
            check(process.poll() is None, f"{name} exited with code {process.returncode}")
        check(len(self.load.acknowledged) > writes, "no write was acknowledged")
        for release, name in itertools.product(("old", "new"), ("config", "web")):
            instance = next(one for one in self.before["/instances"].values() if one["workload"] == name)
            log = self.cluster.cli(release, "instance", "logs", instance["id"])
            check(f"started {name}" in log, f"the log of {name} is {log!r}")
        say(f"{step}: {len(self.pids)} processes kept, {len(self.load.acknowledged)} writes")

    def finish(self) -> None:
        cluster = self.cluster
        for load in (self.load, self.old_cli):
            load.stopping.set()
            load.join()
        self.unchanged()
        self.lifecycle.finish()
        self.bundles.remove()
        say("the stopped instance, the volumes, the tasks, the sweep and the schedule work with the new release")
        Receiver.opened.set()
        cluster.call("POST", "/subscriptions/hook/resume", {})
        check(Receiver.received.wait(120), "the event that was queued before the upgrade was not delivered")
        cluster.cli("new", "audit", "verify")
        until("a doctor without errors", lambda: cluster.cli("new", "doctor") and cluster.cli("old", "doctor"), 30)
        key = ["--key", "replica-1/pki/backup.key"]
        cluster.cli("new", "cluster", "backup", "after.backup")
        cluster.cli("old", "cluster", "backup", "by-old.backup")
        for name in ("before", "after", "by-old"):
            target = ["--dir", name, "--as", name, "--replica", "1=127.0.0.1:7511,7501"]
            cluster.cli("new", "cluster", "restore", f"{name}.backup", "--fork", *key, *target)
        # The new agents must be able to stop what the old ones started.
        for spec in self.before["/workloads"].values():
            cluster.call("POST", f"/workloads/{spec['name']}/stop", {"tenant": spec["tenant"]})
        until("the instances to stop", lambda: not any(Path(f"/proc/{pid}").exists() for pid in self.pids))
        for name in [*NODES, *(f"replica-{replica}" for replica in REPLICAS)]:
            cluster.stop(name)


class Upgrade:
    """Replaces one binary at a time, and calls `verify` after each step."""

    def __init__(self, cluster: Cluster, verify: Callable[[str], None]) -> None:
        self.cluster = cluster
        self.verify = verify

    def run(self, nodes: Iterable[str]) -> None:
        self.verify("before the upgrade")
        self.upgrade_replicas()
        self.upgrade_agents(nodes)

    def replace_replica(self, member: int, release: str) -> None:
        cluster = self.cluster
        # The cluster chooses the id of a replica that joins. The drill numbers them by their ports.
        addresses = {one["id"]: one["apiAddr"] for one in cluster.call("GET", "/cluster")["members"]}
        replica = int(addresses[member][-1])
        cluster.cli("new", "cluster", "drain", str(member))
        cluster.stop(f"replica-{replica}")
        cluster.start(f"replica-{replica}", release)
        until(f"replica {replica}", lambda: cluster.call("GET", "/tenants", replica=replica))
        cluster.cli("new", "cluster", "undrain", str(member))
        self.verify(f"replica {replica} runs the {release} binary")

    def upgrade_replicas(self) -> None:
        cluster = self.cluster
        is_same_version = cluster.cli("old", "--version") == cluster.cli("new", "--version")
        command = ["cluster", "upgrade"]
        if is_same_version:
            say("both binaries have the same version, so `cluster upgrade` cannot tell which replicas are done")
            command += ["--to", "999.0.0"]
        done: list[int] = []
        while len(done) < len(REPLICAS):
            plan = until("a safe plan", lambda: cluster.json("new", *command))
            replica = next(one for one in plan["order"] if one not in done)
            if any(one["id"] == replica and one["role"] == "leader" for one in plan["members"]):
                cluster.cli("new", "cluster", "transfer-leader")
                self.verify("leadership moved")
                continue
            self.replace_replica(replica, "new")
            if not done:
                self.replace_replica(replica, "old")
                self.replace_replica(replica, "new")
            done.append(replica)
        check(is_same_version or cluster.json("new", *command)["done"], "`cluster upgrade` is not done")

    def upgrade_agents(self, nodes: Iterable[str]) -> None:
        for node in nodes:
            self.cluster.stop(node)
            self.cluster.start(node, "new")
            until(f"{node} to respond", lambda node=node: self.cluster.cli("new", "node", "ping", node))  # type: ignore[misc]
            self.verify(f"{node} runs the new binary")


def upgrade_apps(home: Path, old: Path, new: Path) -> None:
    """The second phase, in a cluster of its own."""
    home.mkdir()
    cluster = Cluster(home, old, new, machines.HOST)
    machines.form(cluster)
    machines.prepare_apps(cluster)
    ledger = Ledger(cluster)
    journal = Journal(cluster)
    apps: list[App] = [ledger, journal]
    defaults = cluster.call("GET", "/app-defaults")
    for app in apps:
        app.start_load()

    def verify(step: str) -> None:
        ledger.up_unchanged("old")
        # The old CLI takes a missing flag for an old cluster, and silently drops the settings that need it.
        for replica in REPLICAS:
            now = cluster.call("GET", "/app-defaults", replica=replica)
            lost = records.differences(defaults, now, set(), "/app-defaults")
            check(not lost, f"replica {replica}: {lost}")
        say(f"{step}: {'; '.join(app.verify() for app in apps)}")

    Upgrade(cluster, verify).run(machines.ADDRESSES)
    # The agents replace their routers, and the load must cover that.
    find = "find -L /proc/[0-9]*/exe -samefile bin/old || true"
    until("the old binary's last process to exit", lambda: not cluster.run("sh", "-c", find))
    for app, release in itertools.product(apps, ("old", "new")):
        app.up_unchanged(release)
        app.verify()
    journal.back_up_under_load()
    say("an unchanged `up` of each CLI and a backup of the cluster restarted nothing")
    ledger.deploy_again()
    say("ledger: an update and a rollback with each CLI failed no request")

    # The remaining steps stop the stores.
    for app in apps:
        app.end_load()
        app.restart_store()
    say("the old release's containers kept their files in a restart")
    ledger.use_volume()
    say("ledger: the volume moved, and the backups of both releases were restored")
    until("a doctor without errors", lambda: cluster.cli("new", "doctor"), 60)
    ledger.remove()
    journal.fail_over()
    journal.restore_old_backup()
    say("journal: a switch and a takeover lost no write, and the old release's backup was restored")
    journal.remove()
    for name in sorted(cluster.running):
        cluster.stop(name)


def resume_dev(cluster: Cluster) -> None:
    """Opens the old release's `palisade dev` directory with the new release."""
    cluster.environment["PALISADE_CONTEXT_FILE"] = str(cluster.home / "dev-contexts.toml")
    spec = cluster.home / "dev.json"
    spec.write_text(json.dumps({"name": "kept", "task": {"command": ["sleep", "600"]}}))
    cluster.cli("old", "dev", "--detach", "--dir", "dev")
    cluster.cli("old", "workload", "apply", "-f", str(spec))
    cluster.cli("old", "dev", "stop", "--dir", "dev")
    cluster.cli("new", "dev", "--detach", "--dir", "dev")
    check(cluster.json("new", "cluster", "upgrade")["done"], "`dev` was ready before its replicas had recorded their release")
    cluster.cli("new", "workload", "restart", "kept")
    cluster.cli("new", "dev", "stop", "--dir", "dev")
    say("`palisade dev` opened the old release's directory")


def logged_errors(home: Path) -> list[str]:
    """Errors, and lines that no logger wrote, such as panics."""
    found = []
    for log in sorted([*home.glob("logs/*"), *home.glob("app/logs/*")]):
        is_stopping = False
        for line in log.read_text().splitlines():
            if '"level":"INFO"' in line and '"target":"palisade::serve"' in line:
                is_stopping = '"message":"stopping"' in line
            # openraft logs errors for peer requests that arrive while a replica shuts down.
            if is_stopping and '"target":"openraft::' in line:
                continue
            if not line.startswith("{") or json.loads(line)["level"] == "ERROR":
                found.append(f"{log.relative_to(home)}: {line}")
    return found


def run(home: Path, old: Path, new: Path) -> None:
    receiver = http.server.ThreadingHTTPServer(("127.0.0.1", records.RECEIVER_PORT), Receiver)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    # The agents share a machine, so they cannot have the cluster network.
    cluster = Cluster(home, old, new, init_flags=["--no-network"])
    records.form(cluster)
    say(f"the old release has rows in {len(records.fill(cluster))} tables")
    for table, reason in records.UNREACHABLE.items():
        say(f"not covered: rows of {table} {reason}")
    drill = Drill(cluster)
    drill.load.start()
    drill.old_cli.start()
    Upgrade(cluster, drill.verify).run(NODES)
    drill.finish()
    resume_dev(cluster)
    upgrade_apps(home / "app", old, new)
    check(not drill.failed_steps, f"records changed at these steps: {drill.failed_steps}")
    errors = logged_errors(home)
    check(not errors, "errors were logged:\n" + "\n".join(errors[:20]))
    check(not drill.old_cli.failures, f"calls of the old CLI failed: {drill.old_cli.failures}")
    say(f"{len(drill.load.acknowledged)} writes were acknowledged and kept, and {drill.load.refused} that tried one replica failed")
    say(f"passed: none of the old CLI's {drill.old_cli.calls} calls failed")


if __name__ == "__main__":
    main(run)
