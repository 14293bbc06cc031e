"""Fills a cluster with the basic kinds of records, and compares the records later."""

import base64
import json
from collections.abc import Collection
from pathlib import Path
from typing import Any

from cluster import NODES, REPLICAS, Cluster, check, until

RECEIVER_PORT = 7500
SECRET = "the password"
SETTINGS = """
[webhooks]
allow = ["127.0.0.1/32"]
plainToLoopback = true
[backup]
directory = "{home}/backups"
everyHours = 24
"""
# No run of a few minutes has rows in these tables. tests/product/tables.rs reads their golden rows.
UNREACHABLE = {
    "audit_sinks": "need a plugin",
    "kernel.cursors": "need a plugin",
    "subscription_dead_letters": "appear after 72 hours",
    "tenant_teardowns": "last for a moment",
}
# Each list, and the fields that change in normal operation or that a release may reword.
LISTS: dict[str, set[str]] = {
    "/api-tokens": {"lastUsedAt"},
    "/approval-policies": set(),
    "/approvals": set(),
    "/audit/checkpoints": set(),
    "/commands": set(),
    "/instances": set(),
    "/join-tokens": set(),
    "/nodes": {"fileSystems", "agentVersion", "replica"},
    "/pki/certificates": set(),
    "/pki/revocations": set(),
    "/principals": {"description"},
    "/role-bindings": set(),
    "/roles": {"description"},
    "/secret-keys": set(),
    "/secrets": set(),
    "/subscriptions": {"behind", "failed", "reason"},
    "/tenants": set(),
    "/volumes": {"bytes"},
    "/workloads": set(),
}


def is_running(pid: int) -> bool:
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


def workload(cluster: Cluster, name: str, count: int, **more: Any) -> dict[str, Any]:
    """A spec whose instances record each start in the file `starts`."""
    script = f'echo "{name} $$ $PASSWORD" >> {cluster.home}/starts; echo started {name}; exec sleep 3600'
    task = {"command": ["sh", "-c", script], **more.pop("task", {})}
    resources = {"cpumem": {"cpu-request": 0.01, "memory-request": "16MiB"}}
    return {"name": name, "count": count, "resources": resources, "task": task, **more}


def settled(cluster: Cluster, name: str, count: int, replaced: Collection[str] = ()) -> list[str]:
    """Waits until a workload has this many healthy instances and no others, and returns their ids."""
    found: dict[str, str] = {}

    def poll() -> bool:
        nonlocal found
        found = {one["id"]: one["status"]["phase"] for one in cluster.items("/instances") if one["workload"] == name}
        check(list(found.values()) == ["healthy"] * count and found.keys().isdisjoint(replaced), str(found))
        return True

    until(f"{count} healthy instances of {name}", poll)
    return list(found)


def form_replicas(cluster: Cluster) -> None:
    """Starts one replica, and lets two more join."""
    for replica in REPLICAS:
        name = f"replica-{replica}"
        if replica > 1:
            cluster.cli("old", "cluster", "join", name, "--advertise", cluster.address(replica))
        settings = cluster.home / name / "replica.toml"
        # A replica that joins has the settings of the others, except in 0.7.0, which window.py starts from.
        if "[webhooks]" not in settings.read_text():
            settings.write_text(settings.read_text() + SETTINGS.format(home=cluster.home))
        cluster.start(name, "old")

        def votes(replica: int = replica) -> bool:
            members = cluster.call("GET", "/cluster", replica=replica)["members"]
            return [one["voter"] for one in members] == [True] * replica

        until(f"{name} to vote", votes)
    cluster.cli("old", "context", "refresh")


def form(cluster: Cluster) -> None:
    form_replicas(cluster)
    pin = cluster.json("old", "token", "create", "--uses", "5", "--out", "join-token")["pins"][0]
    for number, node in enumerate(NODES, 1):
        flags = ["--server", "127.0.0.1:7401", "--pin", pin, "--token-file", "join-token", "--data-dir", node]
        flags += ["--name", node, "--ports", f"2{number}000-2{number}099"]
        cluster.cli("old", "agent", "join", *flags, "--label", "role=" + ("bulk" if number == 3 else "web"))
        cluster.start(node, "old")
    until("three ready nodes", lambda: [one["status"]["phase"] for one in cluster.items("/nodes")] == ["ready"] * 3)


def fill_access(cluster: Cluster) -> None:
    call = cluster.call
    call("POST", "/tenants", {"name": "acme", "quotas": {"instances": 20, "cpu": 2}})
    call("POST", "/tenants", {"name": "late"})
    call("POST", "/tenants/late/suspend", {"reason": "unpaid"})
    call("POST", "/roles", {"name": "auditor", "actions": ["compute:audit:read"]})
    call("POST", "/principals", {"name": "deploy", "description": "déploiement"})
    call("POST", "/role-bindings", {"principal": "deploy", "role": "auditor"})
    call("POST", "/api-tokens", {"name": "deploy", "principal": "deploy", "secretSha256": "0" * 64})
    call("POST", "/pki/revocations", {"key": "06" * 32, "reason": "stolen", "force": True})
    call("PUT", "/secrets/password", {"value": SECRET})
    call("PUT", "/secrets/password", {"value": SECRET, "tenant": "acme"})
    signing = "whsec_" + base64.b64encode(bytes(32)).decode()
    url = f"http://127.0.0.1:{RECEIVER_PORT}/"
    call("POST", "/subscriptions", {"name": "hook", "url": url, "secret": signing, "types": ["secret.set"]})
    call("PUT", "/secrets/queued", {"value": "its event waits for the receiver"})


def fill_workloads(cluster: Cluster) -> None:
    web, password = {"labels": {"role": "web"}}, {"env": {"PASSWORD": {"secret": "password"}}}
    health = {"exec": {"command": ["true"]}, "interval": "1s"}
    specs = [
        workload(cluster, "web", 4, ports=[{"name": "http"}], health=health, placement=web, labels={"tier": "a"}),
        workload(cluster, "fixed", 2, ports=[{"name": "admin", "port": 9000}], placement=web),
        workload(cluster, "api", 2, tenant="acme", task=password, restart={"mode": "on-failure"}),
        workload(cluster, "config", 1, task={"files": {"app.conf": "a = ${b}\n"}, "env": {"MODE": "${c} é"}}),
        # Its node's spec is so large that it is stored in pages.
        workload(cluster, "bulk", 4, task={"files": {"large": "x" * 30_000}}, placement={"labels": {"role": "bulk"}}),
    ]
    for spec in specs:
        cluster.call("PUT", f"/workloads/{spec['name']}", spec)
    for spec in specs:
        settled(cluster, spec["name"], spec["count"])
    first = settled(cluster, "web", 4)
    cluster.call("PUT", "/workloads/web", {**specs[0], "task": {**specs[0]["task"], "env": {"RELEASE": "2"}}})
    settled(cluster, "web", 4, replaced=first)
    cluster.call("PUT", "/workloads/offline", workload(cluster, "offline", 1, wanted="offline"))
    cluster.call("PUT", "/workloads/pending", workload(cluster, "pending", 1, placement={"labels": {"role": "none"}}))
    once = {"command": ["sh", "-c", f"echo once $$ >> {cluster.home}/starts"]}
    spec = workload(cluster, "once", 1, task=once, restart={"mode": "never"}, placement={"includes": [NODES[2]]})
    cluster.call("PUT", "/workloads/once", spec)
    until("an exit", lambda: any(one["status"]["phase"] == "exited" for one in cluster.items("/instances")))
    cluster.cli("old", "node", "ping", NODES[0])
    cluster.cli("old", "node", "cordon", NODES[2])
    cluster.call("PUT", "/approval-policies/acme", {"mode": "on", "thresholds": [{"size": 1, "required": 2}]})
    removal = {"method": "workloads.remove", "input": {"workload": "api", "tenant": "acme"}}
    cluster.call("POST", "/approvals", {"tenant": "acme", "calls": [removal], "reason": "retired"})


def fill(cluster: Cluster) -> list[str]:
    """Creates the records, and returns the tables that have rows."""
    fill_access(cluster)
    fill_workloads(cluster)
    # The first release has only the basic tables.
    golden = Path(__file__).parent.parent / "golden/tables-0.1.0.jsonl"
    wanted = {json.loads(line)["table"] for line in golden.read_text().splitlines()} - UNREACHABLE.keys()

    def filled() -> list[str]:
        tables = cluster.json("old", "cluster", "backup", "--force", "before.backup")["tables"]
        empty = sorted(name for name in wanted if not tables.get(name))
        check(not empty, f"no rows in {empty}")
        return sorted(wanted)

    return until("a row in every table", filled)


Records = dict[str, dict[str, dict[str, Any]]]


def read(cluster: Cluster, replica: int = 1) -> Records:
    def key(item: dict[str, Any]) -> str:
        return next(str(item[field]) for field in ("id", "name", "key", "tenant") if field in item)

    found = {path: {key(item): item for item in cluster.items(path, replica)} for path in LISTS}
    # Scheduled tasks use the first node.
    node = next(one for one in found["/nodes"].values() if one["name"] == NODES[0])
    del node["allocations"], node["used"]
    return found


def differences(before: Any, after: Any, ignored: set[str], at: str) -> list[str]:
    """What `after` lacks or has changed. It may have more fields and more list items."""
    if isinstance(before, dict) and isinstance(after, dict):
        fields = [field for field in before if field not in ignored]
        return [one for field in fields for one in differences(before[field], after.get(field), ignored, f"{at}/{field}")]
    if isinstance(before, list) and isinstance(after, list):
        lost = [item for item in before if all(differences(item, other, ignored, at) for other in after)]
        return [f"{at} lost {item!r}" for item in lost]
    return [] if before == after else [f"{at} was {before!r:.200}, and is {after!r:.200}"]


def compare(before: Records, after: Records) -> None:
    ignored = {path: fields | {"revision", "message"} for path, fields in LISTS.items()}
    found = [one for path in before for one in differences(before[path], after[path], ignored[path], path)]
    check(not found, "records changed:\n" + "\n".join(found))
