"""Starts and fills a cluster of one size, and measures the features on it. `run` starts this in new namespaces."""

import json
import resource
import sys
import time
from dataclasses import asdict, replace
from pathlib import Path
from string import Template

import features
from cluster import Cluster, Failed
from contents import Contents
from report import Cost

IDLE = "idle, each second"
IDLE_SECONDS = 5
# The work that a feature leaves behind counts too. It has ended when the cluster is nearly idle for one such pause.
PAUSE_SECONDS = 0.02
PAUSES_MAX = 100
QUIET_MS = 1.0


def cpu_ms(pid: int) -> float:
    """The CPU time of a process's threads. /proc counts only in steps of 10 ms."""
    # This is what clock_getcpuclockid(3) returns, which Python lacks.
    clock = (~pid << 3) | 2
    return time.clock_gettime(clock) * 1000


class Meter:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.idle = Cost(client=0, replica=0, agent=0, wall=1000)

    def clocks(self) -> Cost:
        # Only the CLI counts as a client. For REST and the console, that would be this script.
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return Cost(
            client=(commands.ru_utime + commands.ru_stime) * 1000,
            replica=cpu_ms(self.cluster.replica),
            agent=cpu_ms(self.cluster.agent),
            wall=time.monotonic() * 1000,
        )

    def since(self, start: Cost) -> Cost:
        """What was used since then, less the idle rate."""
        now = self.clocks()
        wall = now.wall - start.wall
        idle_share = wall / self.idle.wall
        return Cost(
            client=now.client - start.client,
            replica=max(0, now.replica - start.replica - self.idle.replica * idle_share),
            agent=max(0, now.agent - start.agent - self.idle.agent * idle_share),
            wall=wall,
        )

    def await_quiet(self) -> None:
        for _ in range(PAUSES_MAX):
            start = self.clocks()
            time.sleep(PAUSE_SECONDS)
            if self.since(start).cpu() < QUIET_MS:
                return

    def calibrate(self) -> None:
        seconds = []
        for _ in range(IDLE_SECONDS):
            start = self.clocks()
            time.sleep(1)
            seconds.append(self.since(start))
        self.idle = median(seconds)

    def measure(self, line: str) -> Cost:
        start = self.clocks()
        features.run(self.cluster, line)
        wall = self.since(start).wall
        self.await_quiet()
        return replace(self.since(start), wall=wall)


def median(rounds: list[Cost]) -> Cost:
    middle = sorted(rounds, key=Cost.cpu)[len(rounds) // 2]
    return replace(middle, first=rounds[0].cpu())


def main(home: Path, binary: Path, instances: int, pattern: str) -> None:
    start = time.monotonic()

    def say(text: str) -> None:
        print(f"{instances} instances, {time.monotonic() - start:.0f} s: {text}", file=sys.stderr, flush=True)

    say("filling a new cluster")
    cluster = Cluster(home, binary)
    values = Contents(cluster, instances).create()

    say("measuring")
    meter = Meter(cluster)
    meter.calibrate()
    costs = {IDLE: meter.idle}
    for feature in features.selected(pattern):
        if feature.line in costs:
            raise Failed(f"the tables have this line twice: {feature.line}")
        line = Template(feature.line).substitute(values)
        cluster.reconnect()
        costs[feature.line] = median([meter.measure(line) for _ in range(feature.rounds)])

    (home / "costs.json").write_text(json.dumps({name: asdict(cost) for name, cost in costs.items()}))
    say("done")


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4])
    except Failed as error:
        raise SystemExit(str(error)) from error
