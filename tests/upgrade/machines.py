"""Two nodes on a bridge, each with its own network namespace and Docker engine. They end with the drill's PID namespace."""

import os
import shutil
import subprocess
from pathlib import Path

import records
from cluster import Cluster, until

HOST = "192.0.2.1"
ADDRESSES = {"node-1": "192.0.2.11", "node-2": "192.0.2.12"}
# The mounts hide the host's resolver and containerd. Process 1 is in the bridge's network namespace.
BOOT = """
mount --bind resolv.conf /etc/resolv.conf
mount -t tmpfs none /run
ip link add eth0 up type veth peer name {node} netns 1
ip link set lo up
ip address add {address}/24 dev eth0
ip route add default via {host}
exec dockerd --config-file docker.json --data-root "$PWD/{node}.docker" --host "unix://$PWD/{node}.sock" \
    --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent /{cgroup}
"""


def docker(cluster: Cluster, node: str, *arguments: str) -> str:
    return cluster.run("docker", "--host", f"unix://{cluster.home}/{node}.sock", *arguments)


def containers(cluster: Cluster, app: str) -> list[str]:
    """Returns the node, workload, ID and start time of each running container of the app."""
    fields = '{{index .Config.Labels "palisade.workload"}} {{.Id}} {{.State.StartedAt}}'
    found = (
        f"{node} {docker(cluster, node, 'inspect', '--format', fields, container).strip()}"
        for node in ADDRESSES
        for container in docker(cluster, node, "ps", "--quiet").split()
    )
    return sorted(one for one in found if f" {app}-" in one)


def add_node(cluster: Cluster, node: str) -> None:
    script = BOOT.format(node=node, address=ADDRESSES[node], host=HOST, cgroup=os.environ["DRILL_CGROUP"])
    with (cluster.home / f"{node}.docker.log").open("wb") as log:
        command = ["unshare", "--net", "--mount", "sh", "-ec", script]
        engine = subprocess.Popen(command, cwd=cluster.home, env=cluster.environment, stdout=log, stderr=log)
    until(f"the engine of {node}", lambda: docker(cluster, node, "ps"))
    cluster.run("ip", "link", "set", node, "master", "nodes", "up")
    cluster.enter[node] = ["nsenter", f"--target={engine.pid}", "--net", "--mount", "--wd"]
    pin = cluster.json("old", "token", "create", "--out", f"{node}.token")["pins"][0]
    flags = ["--server", f"{HOST}:7401", "--pin", pin, "--token-file", f"{node}.token", "--data-dir", node]
    flags += ["--name", node, "--driver-option", f"docker.socket={cluster.home}/{node}.sock"]
    cluster.run(*cluster.enter[node], "bin/old", "agent", "join", *flags)
    cluster.start(node, "old")
    until(f"{node} to respond", lambda: cluster.cli("old", "node", "ping", node))


def form(cluster: Cluster) -> None:
    (cluster.home / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    (cluster.home / "docker.json").write_text("{}")
    cluster.run("ip", "link", "add", "nodes", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    cluster.run("ip", "address", "add", f"{HOST}/24", "dev", "nodes")
    del cluster.environment["PALISADE_DOCKER_SOCKET"]
    # `up` builds with the first node's engine.
    cluster.environment["DOCKER_HOST"] = f"unix://{cluster.home}/node-1.sock"
    records.form_replicas(cluster)
    for node in ADDRESSES:
        add_node(cluster, node)
    cluster.cli("old", "ingress", "enable", "--local-ca")


def prepare_apps(cluster: Cluster) -> None:
    """Copies the project, builds its image on the first node, and creates the store for backups."""
    home = cluster.home
    shutil.copytree(Path(__file__).parent / "project", home, dirs_exist_ok=True)
    cluster.run("install", "-D", shutil.which("busybox") or "busybox", "image/bin/busybox")
    docker(cluster, "node-1", "build", "--tag", "localhost/ledger:1", "image")
    (home / "store").mkdir()
    (home / "password").write_text("the password of the drill's backups")
    cluster.cli("old", "volume-store", "set", "default", "--url", f"{home}/store", "--password-file", "password")
