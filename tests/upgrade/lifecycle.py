"""Carries stopped instances, volumes, batch tasks, a sweep and a schedule across the upgrade."""

from collections import Counter
from datetime import datetime
from itertools import pairwise
from typing import Any

import records
from cluster import NODES, REPLICAS, Cluster, check, until

SCHEDULE_SECONDS = 10
# Each takes a second, until the upgrade is complete.
SWEEP_COPIES = 2000
RESOURCES = {"cpumem": {"cpu-request": 0.01, "memory-request": "16MiB"}}
# The first node is for the schedule and the sweep, and the third is cordoned.
PLACEMENT = {"includes": [NODES[1]]}


def step(name: str, script: str, **more: Any) -> dict[str, Any]:
    task = {"command": ["sh", "-c", script]}
    return {"name": name, "task": task, "resources": RESOURCES, "placement": PLACEMENT, **more}


class Lifecycle:
    """Creates the records with the old release. Tasks append to files in the cluster's directory."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        for name in ("store", "paused", "detached"):
            self.apply(name, "1")
            self.until_history(name, ["1"])
        cluster.cli("old", "instance", "stop", "paused-1")
        cluster.cli("old", "workload", "rm", "detached")
        home = cluster.home
        wait = f"echo first >> {home}/tasks; echo waiting; until [ -e {home}/finish ]; do sleep 0.5; done"
        second = step("second", f"echo second >> {home}/tasks", after=["first"])
        self.running = self.submit("running", step("first", wait), second)
        self.endless = self.submit("endless", step("sleep", f"echo $$ >> {home}/endless; exec sleep 3600"))
        self.unplaced = self.submit("unplaced", step("wait", "true", placement={"labels": {"role": "none"}}))
        until("the tasks to start", lambda: self.lines("tasks") and self.lines("endless"))
        until("the task's output", lambda: "waiting" in cluster.cli("old", "job", "logs", self.running, "first"))

    def lines(self, file: str) -> list[str]:
        path = self.cluster.home / file
        return path.read_text().splitlines() if path.exists() else []

    def apply(self, name: str, release: str, **more: Any) -> None:
        """Applies a workload that appends its release to a file in its volume at each start, and copies that file out."""
        script = f"echo $RELEASE >> data/history; cp data/history {self.cluster.home}/{name}.history; exec sleep 3600"
        task = {"command": ["sh", "-c", script], "env": {"RELEASE": release}, "mounts": [{"volume": "data", "path": "data"}]}
        spec = records.workload(self.cluster, name, 1, task=task, placement=PLACEMENT, update={"minHealthy": "0s"}, **more)
        self.cluster.call("PUT", f"/workloads/{name}", spec)

    def until_history(self, name: str, releases: list[str]) -> None:
        until(f"the volume of {name} to hold {releases}", lambda: self.lines(f"{name}.history") == releases)
        records.settled(self.cluster, name, 1)

    def submit(self, name: str, *steps: dict[str, Any], replica: int = 1) -> str:
        return str(self.cluster.call("POST", "/jobs", {"name": name, "steps": steps}, replica)["id"])

    def until_ended(self, job: str, state: str) -> None:
        until(f"job {job} to end", lambda: self.cluster.call("GET", f"/jobs/{job}").get("finishedAt"))
        record = self.cluster.call("GET", f"/jobs/{job}")
        check(record["state"] == state, f"expected a job that is {state}: {record}")

    def start_schedule(self) -> None:
        schedule = {"cron": f"*/{SCHEDULE_SECONDS} * * * * *", "missed": "all"}
        tick = step("tick", f"echo $PALISADE_SCHEDULED_AT >> {self.cluster.home}/ticks", placement={"includes": [NODES[0]]})
        self.cluster.call("PUT", "/schedules/tick", {"schedule": schedule, "steps": [tick]})

    def start_sweep(self) -> None:
        home = self.cluster.home
        script = f"[ -e {home}/finish ] || sleep 1; echo $PALISADE_TASK_INDEX >> {home}/copies"
        copy = step("copy", script, count=SWEEP_COPIES, slot="runners", placement={"includes": [NODES[0]]})
        self.sweep = self.cluster.call("POST", "/jobs", {"name": "sweep", "slots": {"runners": 1}, "steps": [copy]})["id"]

    def verify(self, probe: int) -> None:
        """Checks that a new task runs once, that the sweep advances, and that nothing else has started or ended."""
        self.verify_sweep()
        name = f"task-{probe}"
        job = self.submit(name, step("once", f"echo ran >> {self.cluster.home}/{name}"), replica=REPLICAS[probe % 3])
        self.until_ended(job, "done")
        check(self.lines(name) == ["ran"], f"{name} ran {len(self.lines(name))} times")
        for job in (self.running, self.endless, self.unplaced):
            record = self.cluster.call("GET", f"/jobs/{job}")
            check(not record.get("finishedAt"), f"a job ended early: {record}")
        check(self.lines("tasks") == ["first"], f"the steps of the running job started as {self.lines('tasks')}")
        pids = self.lines("endless")
        check(len(pids) == 1 and records.is_running(int(pids[0])), f"the endless task is gone or has restarted: {pids}")
        for name in ("store", "paused", "detached"):
            check(self.lines(f"{name}.history") == ["1"], f"{name} started again")

    def verify_sweep(self) -> None:
        def sweep() -> Any:
            return self.cluster.call("GET", f"/jobs/{self.sweep}")["sweeps"][0]

        done = sweep()["copies"]["done"]
        until("the sweep to advance", lambda: sweep()["copies"]["done"] > done)
        check(not sweep()["failedIndexes"], f"copies of the sweep failed: {sweep()}")

    def finish(self) -> None:
        """Continues with the new release what the old one began."""
        self.finish_jobs()
        self.finish_sweep()
        self.finish_schedule()
        self.apply("store", "2")
        self.until_history("store", ["1", "2"])
        # Other ports need a new instance, which takes over the volume.
        self.apply("store", "3", ports=[{"name": "http"}])
        self.until_history("store", ["1", "2", "3"])
        self.cluster.cli("new", "instance", "start", "paused-1")
        self.until_history("paused", ["1", "1"])
        self.apply("detached", "2")
        self.until_history("detached", ["1", "2"])
        for name in ("store", "paused", "detached"):
            user = self.cluster.cli("new", "exec", name, "--", "id", "-u").strip()
            check(user == "65530", f"{name} runs as the user {user}, and not as the default user")

    def finish_jobs(self) -> None:
        cluster = self.cluster
        (cluster.home / "finish").touch()
        self.until_ended(self.running, "done")
        check(self.lines("tasks") == ["first", "second"], f"the steps of the running job ran as {self.lines('tasks')}")
        log = cluster.cli("new", "job", "logs", self.running, "first")
        check("waiting" in log, f"the log of the task is {log!r}")
        for job in (self.endless, self.unplaced):
            cluster.call("POST", f"/jobs/{job}/cancel", {})
            self.until_ended(job, "cancelled")
        until("the cancelled task to stop", lambda: not records.is_running(int(self.lines("endless")[0])))

    def finish_sweep(self) -> None:
        self.until_ended(self.sweep, "done")
        runs = Counter(map(int, self.lines("copies")))
        wrong = {index: runs[index] for index in range(SWEEP_COPIES) if runs[index] != 1}
        check(not wrong, f"these copies of the sweep did not run exactly once: {wrong}")

    def finish_schedule(self) -> None:
        cluster = self.cluster
        cluster.call("DELETE", "/schedules/tick")
        until("all jobs to end", lambda: all(one.get("finishedAt") for one in cluster.items("/jobs")))
        due = sorted(datetime.fromisoformat(line) for line in self.lines("ticks"))
        gaps = {(later - earlier).total_seconds() for earlier, later in pairwise(due)}
        check(gaps == {SCHEDULE_SECONDS}, f"the schedule skipped or repeated a run: {sorted(self.lines('ticks'))}")
