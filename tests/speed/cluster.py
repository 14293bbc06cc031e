"""One replica and one agent, and the three ways to use them: the CLI, REST and the console."""

import html
import http.client
import json
import re
import shutil
import ssl
import subprocess
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

API = "/api/compute"
API_PORT = 7401
AGENT_METRICS_PORT = 7490
NODE = "node-1"
# The node offers the same on every machine, and enough for any size.
NODE_CPUS = 1000
TIMEOUT_SECONDS = 300
# What a page shows in place of a part that it could not read.
PAGE_PROBLEM = re.compile(r'<div class="notice bad"><div><strong>.*?</div>')


class Failed(Exception):
    """A command or a request failed."""


def until(what: str, poll: Callable[[], object]) -> None:
    """Polls until the result is true. A failed request counts as not yet."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    last = ""
    while time.monotonic() < deadline:
        try:
            if poll():
                return
        except Failed as error:
            last = f": {error}"
        time.sleep(0.2)
    raise Failed(f"timed out waiting for {what}{last}")


class Cluster:
    """Its processes end with the PID namespace."""

    def __init__(self, home: Path, binary: Path) -> None:
        self.home = home
        self.environment = {
            "PATH": f"{home}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(home),
            "PALISADE_CONTEXT_FILE": str(home / "contexts.toml"),
            "PALISADE_DOCKER_SOCKET": "off",
        }
        # The instances run this copy as an unprivileged user.
        home.chmod(0o711)
        (home / "bin").mkdir()
        shutil.copy(binary, home / "bin/palisade")

        self.cli("init", "--dir", "cluster", "--no-network", "--replica", f"1=127.0.0.1:7411,{API_PORT}")
        context = (home / "contexts.toml").read_text()
        self.token = re.findall(r'token = "(.+)"', context)[0]
        tls = ssl.create_default_context(cafile=home / "cluster/replica-1/pki/ca.pem")
        self.api = http.client.HTTPSConnection("127.0.0.1", API_PORT, context=tls, timeout=TIMEOUT_SECONDS)
        self.agent_metrics = http.client.HTTPConnection("127.0.0.1", AGENT_METRICS_PORT, timeout=TIMEOUT_SECONDS)
        self.replica = self.start("serve", "--dir", "cluster/replica-1")
        until("the replica to accept secrets", lambda: self.call("PUT", "/secrets/password", {"value": "a password"}))

        self.agent = self.start_agent()
        until("the node", lambda: self.call("GET", f"/nodes/{NODE}")["status"]["phase"] == "ready")
        self.cookie = json.loads(self.request("POST", "/ui/handoff"))["cookie"]

    def start(self, *arguments: str) -> int:
        with (self.home / f"{arguments[0]}.log").open("wb") as log:
            command = ["palisade", *arguments]
            return subprocess.Popen(command, cwd=self.home, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log).pid

    def start_agent(self) -> int:
        pin = json.loads(self.cli("-o", "json", "join-token", "create", "--out", "join-token"))["pins"][0]
        flags = ["--server", f"127.0.0.1:{API_PORT}", "--pin", pin, "--token-file", "join-token", "--data-dir", NODE]
        flags += ["--name", NODE, "--address", "127.0.0.1", "--offer-cpu", str(NODE_CPUS), "--offer-memory", "1TiB"]
        flags += ["--allow-run", "--metrics-address", f"127.0.0.1:{AGENT_METRICS_PORT}"]
        self.cli("agent", "join", *flags)
        return self.start("agent", "run", "--data-dir", NODE)

    def cli(self, *arguments: str) -> str:
        command = ["palisade", *arguments]
        try:
            done = subprocess.run(
                command,
                cwd=self.home,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=TIMEOUT_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise Failed(str(error)) from error
        if done.returncode != 0:
            raise Failed(f"{' '.join(command)}: exit code {done.returncode}\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
        return done.stdout

    def request(self, method: str, path: str, body: str | None = None) -> str:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        if method != "GET":
            headers["Idempotency-Key"] = str(uuid.uuid4())
        return exchange(self.api, method, path, headers, body)

    def call(self, method: str, path: str, body: object = None) -> Any:
        """A request that is not measured, on a new connection."""
        self.api.close()
        return json.loads(self.request(method, API + path, None if body is None else json.dumps(body)))

    def page(self, path: str) -> None:
        """Loads a page of the console and then its fragments, as a browser does."""
        text = exchange(self.api, "GET", path, {"Cookie": self.cookie})
        if problem := PAGE_PROBLEM.search(text):
            raise Failed(f"{path} shows {problem[0]}")
        for fragment in re.findall(r'data-fragment="([^"]+)"', text):
            self.page("/ui/" + html.unescape(fragment))

    def scrape_agent(self) -> None:
        exchange(self.agent_metrics, "GET", "/metrics", {})

    def reconnect(self) -> None:
        """The replica closes an idle connection. A new one is opened here, so that no feature pays for its handshake."""
        self.agent_metrics.close()
        self.call("GET", "/version")


def exchange(connection: http.client.HTTPConnection, method: str, path: str, headers: dict[str, str], body: str | None = None) -> str:
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        text = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        raise Failed(f"{method} {path}: {error}") from error
    if response.status >= 300:
        raise Failed(f"{method} {path}: {response.status} {text[:2000]}")
    return text
