"""What the cluster holds, and the files that the features deploy. Each count here is that of the usual size."""

import hashlib
import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from cluster import NODE, NODE_CPUS, Cluster, until

USUAL_INSTANCES = 20
Spec = dict[str, Any]

SMALL = {"cpumem": {"cpu-request": 0.1, "memory-request": "32MiB"}}
# By default, an update waits for ten seconds, in which nothing is computed.
PROMPT = {"minHealthy": "0s"}
WEB = "seq -f 'GET /item/%g 200' 500; exec palisade hello"
DATABASE = "test -e data/1 || for n in $(seq 100); do head -c 10000 /dev/urandom >data/$n; done; exec sleep infinity"


def service(name: str, count: int, script: str = "exec sleep infinity", **task: object) -> Spec:
    task = {"command": ["sh", "-c", script], **task}
    return {"name": name, "count": count, "task": task, "resources": SMALL, "update": PROMPT}


def app(name: str, web: int, databases: int, workers: list[int], variables: int) -> list[Spec]:
    """A web service with a route, databases with a volume each, a migration, and services of workers."""
    settings = {f"SETTING_{number}": f"value {number}" for number in range(variables)}
    environment = {key: f"${{var.{key}}}" for key in settings}
    environment["RELEASE"] = "${var.release}"
    front = {
        **service("web", web, WEB, env={**environment, "PASSWORD": {"secret": "password"}}),
        "after": ["migrate"],
        "requires": ["db"],
        "ports": [{"name": "http"}],
        "health": {"http": {"port": "http", "path": "/healthz"}},
        "routes": [{"host": f"{name}.example.test"}],
    }
    return [
        {"app": name, "variables": {"release": "1", **settings}},
        {**service("db", databases, DATABASE, mounts=[{"volume": "data", "path": "data"}]), "ports": [{"name": "sql"}]},
        {"name": "migrate", "oneOff": True, "after": ["db"], "task": {"command": ["echo", "${var.release}"]}},
        front,
        *(service(f"worker-{number}", count, env=environment) for number, count in enumerate(workers)),
    ]


def step(name: str, *command: str, **more: object) -> Spec:
    return {"name": name, "task": {"command": command}, **more}


class Contents:
    def __init__(self, cluster: Cluster, instances: int) -> None:
        self.cluster = cluster
        self.instances = instances

    def count(self, usual: int) -> int:
        return max(1, usual * self.instances // USUAL_INSTANCES)

    def names(self, prefix: str, usual: int) -> list[str]:
        return [f"{prefix}-{number}" for number in range(self.count(usual))]

    def write(self, name: str, *documents: Spec) -> None:
        (self.cluster.home / name).write_text("\n---\n".join(map(json.dumps, documents)))

    def create(self) -> dict[str, str]:
        """Returns the values that the tables of features use as $NAME."""
        self.write_files()
        self.create_access()
        self.create_apps()
        values = self.create_jobs()
        self.cluster.cli("app", "snapshot", "shop")
        values["snapshot"] = self.cluster.call("GET", "/apps/shop/snapshots")["snapshots"][0]["id"]
        values["instance"] = self.cluster.call("GET", "/instances?workload=shop-web")["items"][0]["name"]
        values["volume"] = self.cluster.call("GET", "/volumes")["items"][0]["name"]
        values["approval"] = self.cluster.call("GET", "/approvals")["items"][0]["id"]
        values["web"] = str(self.count(5))
        values["twice_web"] = str(2 * self.count(5))
        return values

    def write_files(self) -> None:
        # `shop` has half of the instances. The features deploy and remove `blog`, which is as large.
        for name in ("shop", "blog"):
            self.write(f"{name}.yaml", *app(name, self.count(5), self.count(1), [2] * self.count(2), self.count(10)))
        for release in ("1", "2"):
            self.write(f"workload-{release}.yaml", service("cache", self.count(5), env={"RELEASE": release}))

        self.write("sweep.yaml", {"name": "sweep", "steps": [step("copy", "echo", "done", count=self.count(100))]})
        branches = self.names("branch", 5)
        steps = [step("first", "true"), *(step(name, "true", after=["first"]) for name in branches)]
        self.write("pipeline.yaml", {"name": "pipeline", "steps": [*steps, step("last", "echo", "done", after=branches)]})
        self.write("schedule.yaml", {"name": "report", "schedule": {"cron": "@yearly"}, "steps": [step("report", "true")]})

        container = {"image": "example.test/web:1", "expose": ["80"], "environment": {"MODE": "${MODE:-production}"}}
        services = {name: {**container, "volumes": [f"{name}:/data"]} for name in self.names("service", 10)}
        self.write("project.yaml", {"name": "project", "services": services, "volumes": {name: {} for name in services}})

        (self.cluster.home / "password").write_text("another password")
        directory = self.cluster.home / "files"
        directory.mkdir()
        for name in self.names("file", 200):
            (directory / name).write_bytes(hashlib.shake_128(name.encode()).digest(10_000))

    def create_access(self) -> None:
        call = self.cluster.call
        for name in self.names("tenant", 2):
            call("POST", "/tenants", {"name": name, "quotas": {"instances": 100}})
        for name in self.names("user", 10):
            call("POST", "/principals", {"name": name})
            call("POST", "/role-bindings", {"principal": name, "role": "viewer"})
            call("POST", "/api-tokens", {"name": name, "principal": name, "secretSha256": hashlib.sha256(name.encode()).hexdigest()})
        for name in self.names("secret", 20):
            call("PUT", f"/secrets/{name}", {"value": f"the value of {name}"})
        for name in self.names("retired", 1):
            call("PUT", f"/secrets/{name}", {"value": "an old value"})
            self.cluster.cli("approval", "request", "--remove-secret", name, "--reason", "unused", "--required", "1")

    def create_apps(self) -> None:
        self.cluster.cli("ingress", "enable", "--node", NODE, "--local-ca")
        others = self.names("app", 2)
        for name in others:
            self.write(f"{name}.yaml", *app(name, web=2, databases=1, workers=[2], variables=10))
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda name: self.cluster.cli("up", "-f", f"{name}.yaml"), ["shop", *others]))
        self.cluster.cli("env", "set", "--app", "shop", *(f"VARIABLE_{number}=value" for number in range(self.count(10))))

    def create_jobs(self) -> dict[str, str]:
        call = self.cluster.call
        for name in self.names("schedule", 3):
            call("PUT", f"/schedules/{name}", {"schedule": {"cron": "@yearly"}, "steps": [step("report", "true")]})
        for name in self.names("task", 30):
            call("POST", "/jobs", {"name": name, "steps": [step("task", "echo", name)]})
        jobs = {}
        for name in ("pipeline", "sweep"):
            printed = self.cluster.cli("-o", "name", "job", "submit", "-f", f"{name}.yaml")
            jobs[name] = printed.strip().removeprefix("job/")
        until("the jobs to end", lambda: not call("GET", "/jobs?active=true")["items"])

        # Only one of these tasks fits, so the others stay in the queue.
        waiting = self.count(10)
        large = {"cpumem": {"cpu-request": NODE_CPUS * 0.6}}
        call("POST", "/jobs", {"name": "queued", "steps": [step("wait", "sleep", "infinity", count=1 + waiting, resources=large)]})
        until("the queue to fill", lambda: call("GET", "/pools/default/pending")["items"])
        return jobs
