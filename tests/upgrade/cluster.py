"""Three replicas and their agents, each with its own copy of the binary."""

import http.client
import json
import os
import shutil
import ssl
import subprocess
import sys
import tempfile
import time
import tomllib
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
REPLICAS = (1, 2, 3)
NODES = ("node-1", "node-2", "node-3")
START = time.monotonic()


class Failed(Exception):
    """A check or a command failed."""


def say(text: str) -> None:
    print(f"{time.monotonic() - START:5.0f} s  {text}", flush=True)


def main(run: Callable[..., None]) -> None:
    """Calls `run` with a new directory and the binaries on the command line."""
    home = Path(tempfile.mkdtemp(prefix="palisade-upgrade-"))
    say(f"data and logs are in {home}, which is kept if the test fails")
    try:
        run(home, *map(Path, sys.argv[1:]))
    except Failed as error:
        raise SystemExit(f"FAILED: {error}") from error
    shutil.rmtree(home)


def check(holds: object, message: str) -> None:
    if not holds:
        raise Failed(message)


def until(what: str, poll: Callable[[], T | None], seconds: float = 120) -> T:
    """Polls until the result is true. A failed request or command counts as not yet."""
    deadline, last = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if result := poll():
                return result
        except Failed as error:
            last = f": {error}"
        time.sleep(0.3)
    raise Failed(f"timed out waiting for {what}{last}")


class Cluster:
    def __init__(self, home: Path, old: Path, new: Path, host: str = "127.0.0.1", init_flags: Sequence[str] = ()) -> None:
        self.home = home
        self.host = host
        # For each node that has its own namespaces, the command that enters them.
        self.enter: dict[str, list[str]] = {}
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "PALISADE_CONTEXT_FILE": str(home / "contexts.toml"),
            "PALISADE_DOCKER_SOCKET": "off",
            "PALISADE_LOG_FORMAT": "json",
        }
        for directory in ("bin", "logs"):
            (home / directory).mkdir()
        shutil.copy(old, home / "bin/old")
        shutil.copy(new, home / "bin/new")
        # The instances of an isolated tenant run as its own user, and also append to `starts`.
        # Other processes run as the user 65530, and create files here.
        shutil.chown(home, group=65530)
        home.chmod(0o771)
        (home / "starts").touch()
        (home / "starts").chmod(0o666)
        self.cli("old", "init", "--dir", ".init", "--replica", f"1={self.address(1)}", *init_flags)
        (home / ".init/replica-1").rename(home / "replica-1")
        context = tomllib.loads((home / "contexts.toml").read_text())["context"][0]
        self.token: str = context["token"]
        self.tls = ssl.create_default_context(cadata=context["ca_pem"])

    def address(self, replica: int) -> str:
        return f"{self.host}:{7410 + replica},{7400 + replica}"

    def run(self, *command: str) -> str:
        done = subprocess.run(
            command,
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=180,
            check=False,
        )
        check(done.returncode == 0, f"{' '.join(command)}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
        return done.stdout

    def cli(self, release: str, *arguments: str) -> str:
        """Runs a command of the `old` or `new` binary, and returns its output."""
        return self.run(str(self.home / "bin" / release), *arguments)

    def json(self, release: str, *arguments: str) -> Any:
        return json.loads(self.cli(release, "-o", "json", *arguments))

    def start(self, name: str, release: str) -> None:
        """Replaces the binary of a replica or an agent as a package would, and starts it."""
        binary = self.home / "bin" / name
        binary.unlink(missing_ok=True)
        binary.hardlink_to(self.home / "bin" / release)
        command = ["agent", "run", "--data-dir"] if name in NODES else ["serve", "--dir"]
        if name in NODES[1:] and name not in self.enter:
            # Only one agent on a machine can have the default address.
            command[2:2] = ["--dns", "off"]
        with (self.home / "logs" / f"{name}.{release}.log").open("ab") as log:
            self.running[name] = subprocess.Popen(
                [*self.enter.get(name, []), binary, *command, self.home / name],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def stop(self, name: str) -> None:
        process = self.running.pop(name)
        process.terminate()
        check(process.wait(60) == 0, f"{name} exited with code {process.returncode}")

    def call(self, method: str, path: str, body: object = None, replica: int = 1) -> Any:
        """Sends one request to one replica."""
        connection = http.client.HTTPSConnection(self.host, 7400 + replica, context=self.tls, timeout=30)
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        if method != "GET":
            headers["Idempotency-Key"] = str(uuid.uuid4())
        try:
            connection.request(method, f"/api/compute{path}", None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Failed(f"{method} {path} on replica {replica}: {error}") from error
        finally:
            connection.close()
        check(response.status < 300, f"{method} {path} on replica {replica}: {response.status} {text}")
        return json.loads(text) if text else None

    def items(self, path: str, replica: int = 1) -> list[dict[str, Any]]:
        """Returns all pages of a list."""
        page = self.call("GET", path, replica=replica)
        found: list[dict[str, Any]] = page["items"]
        while cursor := page.get("nextCursor"):
            page = self.call("GET", f"{path}{'&' if '?' in path else '?'}cursor={cursor}", replica=replica)
            found += page["items"]
        return found
