"""Runs a command so that it has fixed ports and no route out, and leaves no process, mount or cgroup behind."""

import os
import subprocess
import time
from pathlib import Path

from cluster import Failed

UNSHARE = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
# The shell stays as process 1, to reap orphans.
INIT = ["bash", "-c", 'ip link set lo up && "$@"; exit $?', "-"]


def run(command: list[str]) -> bool:
    """Returns whether the command has succeeded."""
    cgroups = create_cgroups()

    def enter_cgroups() -> None:
        for cgroup in cgroups:
            (cgroup / "cgroup.procs").write_text("0")

    try:
        return subprocess.run([*UNSHARE, *INIT, *command], preexec_fn=enter_cgroups, check=False).returncode == 0
    finally:
        for cgroup in cgroups:
            remove(cgroup)


def create_cgroups() -> list[Path]:
    """On cgroup v1, an agent creates its cgroups below the ones that it starts in."""
    created = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        parent = Path(f"/sys/fs/cgroup/{controllers}{path}")
        if not (parent / "tasks").exists():
            continue
        cgroup = parent / f"palisade-speed-{os.getpid()}"
        cgroup.mkdir()
        if controllers == "cpuset":
            for setting in ("cpuset.cpus", "cpuset.mems"):
                (cgroup / setting).write_text((parent / setting).read_text())
        created.append(cgroup)
    return created


def remove(cgroup: Path) -> None:
    """The processes of a namespace that was killed take a moment to exit."""
    deadline = time.monotonic() + 30
    while cgroup.exists():
        try:
            for directory, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(directory)
        except OSError as error:
            if time.monotonic() > deadline:
                raise Failed(f"cannot remove the cgroup {cgroup}: {error}") from error
            time.sleep(0.2)
