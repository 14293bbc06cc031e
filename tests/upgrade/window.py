"""Checks that the new release refuses each program of a release before the window, and that old nodes can return.

The releases are `old` (before the window), `last` (the oldest in it) and `new`.
"""

import platform
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import records
from cluster import NODES, REPLICAS, Cluster, Failed, check, main, say, until

# The first is upgraded in time, the second is left running, and the third is off.
UPGRADED, FORGOTTEN, OFF = NODES
FINDING = "nodes.too-old"
# Stands in for SSH, and runs none of the scripts, which would install the package on this machine. It prints the facts
# in `machines/HOST`, and asks the test to restart an agent.
SSH = """#!/bin/sh
for argument; do
    case $argument in root@*) machine=$HOME/machines/${argument#root@} ;; esac
done
case $* in
-G*) echo hostname 127.0.0.1 ;;
*"cat >received"*) cat >/dev/null; "$HOME/bin/new" --version | sed 's/^[^ ]* /version=/' ;;
*"uname -m"*) cat "$machine" ;;
*"systemctl restart palisade-agent"*) touch "$machine.restart" ;;
*"systemctl is-active"*) echo active=yes ;;
esac
"""


def version(cluster: Cluster, release: str) -> str:
    return cluster.cli(release, "--version").split()[1]


def refused(cluster: Cluster, release: str, arguments: list[str], *expected: str) -> None:
    """Checks that a command fails, and prints each of these texts."""
    try:
        output = cluster.cli(release, *arguments)
    except Failed as error:
        printed = " ".join(str(error).split())
        for text in expected:
            check(text in printed, f"expected {text!r} from {error}")
        return
    raise Failed(f"`{' '.join(arguments)}` of the {release} release was not refused: {output}")


def until_logged(cluster: Cluster, name: str, release: str, text: str) -> None:
    log = cluster.home / "logs" / f"{name}.{release}.log"
    until(f"{text!r} in {log}", lambda: text in log.read_text())


def node(cluster: Cluster, name: str) -> dict[str, Any]:
    return next(one for one in cluster.items("/nodes") if one["name"] == name)


def findings(cluster: Cluster) -> str:
    return " ".join(one["message"] for one in cluster.call("GET", "/self-check")["findings"] if one["check"] == FINDING)


def member(cluster: Cluster, replica: int, asked: int = 1) -> dict[str, Any]:
    """A replica that has joined has a random id, so it is found by its address."""
    members: list[dict[str, Any]] = cluster.call("GET", "/cluster", replica=asked)["members"]
    return next(one for one in members if one["apiAddr"].endswith(f":{7400 + replica}"))


def upgrade_replica(cluster: Cluster, replica: int, release: str) -> None:
    cluster.stop(f"replica-{replica}")
    cluster.start(f"replica-{replica}", release)
    wanted = version(cluster, release)
    until(f"replica {replica} to run {wanted}", lambda: member(cluster, replica, replica)["version"] == wanted)


def upgrade_agent(cluster: Cluster, name: str, release: str) -> None:
    cluster.stop(name)
    cluster.start(name, release)
    until_connected(cluster, name, release)


def until_connected(cluster: Cluster, name: str, release: str) -> None:
    wanted = version(cluster, release)

    def is_connected() -> bool:
        record = node(cluster, name)
        return bool(record["agentVersion"] == wanted and record["status"].get("replica"))

    until(f"{name} to connect with {wanted}", is_connected)


def check_new_cli(cluster: Cluster, old: str) -> None:
    say("the new CLI names the old replicas and the connected agents")
    expected = (f"replica 1 runs {old}", f"node {FORGOTTEN} runs {old}", f"to {version(cluster, 'last')} first")
    refused(cluster, "new", ["cluster", "upgrade"], *expected)
    refused(cluster, "new", ["cluster", "upgrade", "--apply"], *expected)
    refused(cluster, "new", ["schedule", "run", "nightly"], f"runs {old}, which may lack")


def check_replica(cluster: Cluster) -> None:
    say("a replica is refused until it runs the last release")
    cluster.stop("replica-3")
    for release in ("last", "new"):
        for replica in REPLICAS[:2]:
            upgrade_replica(cluster, replica, release)
    until("a write", lambda: cluster.call("PUT", "/secrets/later", {"value": "not for the old replica"}))

    cluster.start("replica-3", "old")
    refusal = f"replica {member(cluster, 3)['id']} runs a release before {version(cluster, 'last')}"
    until_logged(cluster, "replica-3", "old", refusal)
    until_logged(cluster, "replica-1", "new", refusal)
    try:
        secrets = cluster.items("/secrets?consistency=local", replica=3)
    except Failed:
        # A replica serves nothing until it has seen a quorum.
        secrets = []
    check(not secrets, f"the old replica still gets the log: {secrets}")

    upgrade_replica(cluster, 3, "last")
    until("replica 3 to catch up", lambda: cluster.items("/secrets?consistency=local", replica=3))
    upgrade_replica(cluster, 3, "new")


def check_old_cli(cluster: Cluster, old: str) -> None:
    say("the old CLI is refused")
    refused(cluster, "old", ["node", "ls"], f"this CLI runs {old}")
    check(f"server {version(cluster, 'new')}" in cluster.cli("old", "version"), "the old CLI cannot show the versions")
    cluster.cli("last", "node", "ls")


def check_session(cluster: Cluster, old: str, instance: int) -> None:
    say("an old agent gets no session, and keeps its instance")
    until_connected(cluster, UPGRADED, "last")
    cluster.start(OFF, "old")
    for name in (FORGOTTEN, OFF):
        until_logged(cluster, name, "old", f"the agent of node {name} runs {old}")
    until("two findings", lambda: all(f"node {name} runs {old}" in findings(cluster) for name in (FORGOTTEN, OFF)))
    check(records.is_running(instance), "the refused agent has stopped its instance")
    check(cluster.running[FORGOTTEN].poll() is None, "the refused agent has exited")


def check_join(cluster: Cluster, old: str) -> None:
    say("an old agent cannot join, and its token stays valid")
    pin = cluster.json("new", "join-token", "create", "--out", "late-token")["pins"][0]
    join = ["agent", "join", "--server", "127.0.0.1:7401", "--pin", pin, "--token-file", "late-token"]
    join += ["--data-dir", "late", "--name", "late"]
    refused(cluster, "old", join, f"runs {old}", "run `palisade agent join` again")
    until("a finding", lambda: "the agent on " in findings(cluster))
    cluster.cli("new", *join)


def describe_machines(cluster: Cluster, old: str) -> list[str]:
    """Writes what the stand-in for SSH says about each machine, and returns their destinations."""
    cluster_id = cluster.call("GET", "/cluster")["cluster"]
    ids = {replica: member(cluster, replica)["id"] for replica in REPLICAS}
    machines = {f"replica-{replica}": f"cluster={cluster_id}\nreplica-id={ids[replica]}" for replica in REPLICAS}
    machines |= {name: f"node={node(cluster, name)['id']}" for name in NODES}
    directory = cluster.home / "machines"
    directory.mkdir()
    for name, facts in machines.items():
        (directory / name).write_text(f"arch={platform.machine()}\nsystemd=yes\nversion={old}\n{facts}\n")

    (directory / "ssh").write_text(SSH)
    (directory / "ssh").chmod(0o755)
    cluster.environment["PATH"] = f"{directory}:{cluster.environment['PATH']}"
    return [f"root@{name}" for name in machines]


def check_way_back(cluster: Cluster, old: str) -> None:
    say("`cluster upgrade --apply` brings the refused nodes back")
    ids = [node(cluster, name)["id"] for name in NODES]
    destinations = describe_machines(cluster, old)

    with ThreadPoolExecutor() as pool:
        upgrade = pool.submit(cluster.cli, "new", "cluster", "upgrade", "--apply", *destinations)

        def restart_agents() -> bool:
            for request in (cluster.home / "machines").glob("*.restart"):
                request.unlink()
                cluster.stop(request.stem)
                cluster.start(request.stem, "new")
            return upgrade.done()

        until("the upgrade to end", restart_agents, 200)
        upgrade.result()

    for name in NODES:
        until_connected(cluster, name, "new")
    check([node(cluster, name)["id"] for name in NODES] == ids, "a node has lost its identity")
    until("the findings to end", lambda: not findings(cluster))


def run(home: Path, old_binary: Path, last_binary: Path, new_binary: Path) -> None:
    cluster = Cluster(home, old_binary, new_binary)
    shutil.copy(last_binary, home / "bin/last")
    old = version(cluster, "old")

    say(f"forming a cluster of {old}")
    records.form(cluster)
    cluster.call("PUT", "/workloads/kept", records.workload(cluster, "kept", 1, placement={"includes": [FORGOTTEN]}))
    records.settled(cluster, "kept", 1)
    instance = int(until("the instance's pid", lambda: (home / "starts").read_text().split()[1:2])[0])
    cluster.stop(OFF)

    check_new_cli(cluster, old)
    upgrade_agent(cluster, UPGRADED, "last")
    check_replica(cluster)
    check_old_cli(cluster, old)
    check_session(cluster, old, instance)
    check_join(cluster, old)
    check_way_back(cluster, old)
    say("passed")


if __name__ == "__main__":
    main(run)
