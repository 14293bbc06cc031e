#!/usr/bin/env python3
"""Signs in to `palisade dev` through glewlwyd on loopback, with each flow and each kind of client.

Usage: .ci/glewlwyd tests/signin/glewlwyd.py PALISADE
"""

import contextlib
import json
import os
import re
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

FILES = Path(os.environ["GLEWLWYD"])
PALISADE = str(Path(sys.argv[1]).resolve())
SECRET = "a/secret+with=odd~characters"


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


PORT, CALLBACK = free_port(), free_port()
ORIGIN = f"http://127.0.0.1:{PORT}"
ISSUER = f"{ORIGIN}/api/oidc"


def run(*command: str) -> str:
    return subprocess.check_output(command, text=True, timeout=90)


class Browser:
    """A user who is signed in to glewlwyd."""

    def __init__(self, user: str) -> None:
        self.opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
        )
        self.send("POST", "auth", {"username": user, "password": "password"})

    def send(self, method: str, path: str, body: object) -> None:
        data, headers = json.dumps(body).encode(), {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{ORIGIN}/api/{path}", data, headers, method=method)
        self.opener.open(request, timeout=30).close()


def write_config() -> None:
    schema = FILES / "usr/share/dbconfig-common/data/glewlwyd/install/sqlite3"
    with contextlib.closing(sqlite3.connect("db")) as database:
        database.executescript(schema.read_text())
    Path("pages").mkdir()
    Path("pages/login.html").write_text("The device flow ends here.")
    modules = FILES / "usr/lib/glewlwyd"
    Path("config").write_text(f"""
        port={PORT}
        bind_address="127.0.0.1"
        external_url="{ORIGIN}"
        login_url="login.html"
        static_files_path="{Path("pages").resolve()}"
        api_prefix="api"
        log_mode="console"
        log_level="ERROR"
        cookie_secure=0
        user_module_path="{modules}/user"
        client_module_path="{modules}/client"
        user_auth_scheme_module_path="{modules}/scheme"
        plugin_module_path="{modules}/plugin"
        database={{type="sqlite3"; path="db"}}
    """)


def configure() -> Browser:
    """Waits for glewlwyd, turns on OpenID Connect and adds a user. Returns the administrator."""
    deadline = time.monotonic() + 60
    while True:
        try:
            admin = Browser("admin")
            break
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
    run("openssl", "genrsa", "-out", "key", "2048")
    parameters = {
        "iss": ISSUER,
        "jwt-type": "rsa",
        "jwt-key-size": "256",
        "key": Path("key").read_text(),
        "cert": run("openssl", "pkey", "-in", "key", "-pubout"),
        "auth-type-code-enabled": True,
        "auth-type-device-enabled": True,
        "auth-type-refresh-enabled": True,
        "device-authorization-interval": 1,
        "pkce-allowed": True,
        "pkce-required": True,
        "name-claim": "mandatory",
    }
    admin.send("POST", "mod/plugin", {"module": "oidc", "name": "oidc", "parameters": parameters})
    user = {"username": "ada", "name": "Ada", "password": "password", "scope": ["openid", "g_profile"]}
    admin.send("POST", "user", user)
    return admin


def register(admin: Browser, method: str) -> None:
    """Registers Palisade as a client that is named after its way to authenticate."""
    secret = "" if method == "none" else SECRET
    client = {
        "client_id": method,
        "confidential": bool(secret),
        "client_secret": secret,
        "token_endpoint_auth_method": [method],
        "authorization_type": ["code", "device_authorization"],
        "redirect_uri": [f"http://localhost:{CALLBACK}/callback"],
    }
    admin.send("POST", "client", client)
    Path("secret").write_text(secret)
    flags = ["--client-id", method, "--scope", "openid", *(["--client-secret-file", "secret"] if secret else [])]
    run(PALISADE, "identity-provider", "set", "corp", "--issuer", ISSUER, *flags)
    run(PALISADE, "signin-rule", "create", "ada", "--provider", "corp", "--claim", "name=Ada", "--role", "viewer")


def sign_in(browser: Browser, flags: list[str]) -> None:
    Path("ada.toml").touch(0o600)
    Path("ada.toml").write_text(Path("admin.toml").read_text())
    cli = ["env", "PALISADE_CONTEXT_FILE=ada.toml", PALISADE]
    with subprocess.Popen([*cli, "login", "--timeout", "30s", *flags], stderr=subprocess.PIPE, text=True) as login:
        assert login.stderr
        for line in login.stderr:
            if device := re.match(r"Open (\S+) .* code (\S+)", line):
                browser.opener.open(f"{device[1]}?code={device[2]}&g_continue", timeout=30).close()
            elif line.startswith(ISSUER):
                browser.opener.open(f"{line.strip()}&g_continue", timeout=30).close()
            else:
                sys.stderr.write(line)
    assert login.returncode == 0, "the sign-in failed"
    assert json.loads(run(*cli, "auth", "whoami", "-o", "json"))["roles"] == ["viewer"]


def main() -> None:
    with tempfile.TemporaryDirectory() as home, contextlib.ExitStack() as stack:
        os.chdir(home)
        path = os.environ["PATH"]
        os.environ.clear()
        os.environ.update(PATH=path, HOME=home, PALISADE_CONTEXT_FILE=f"{home}/admin.toml", PALISADE_DOCKER_SOCKET="off")
        write_config()
        server = stack.enter_context(subprocess.Popen([FILES / "usr/bin/glewlwyd", "--config-file=config"]))
        stack.callback(server.kill)
        admin = configure()
        run(PALISADE, "dev", "--detach")
        stack.callback(run, PALISADE, "dev", "stop")
        for method in ["none", "client_secret_post", "client_secret_basic"]:
            register(admin, method)
            for flags in [["--no-open", "--port", str(CALLBACK)], ["--device"]]:
                ada = Browser("ada")
                ada.send("PUT", f"auth/grant/{method}", {"scope": "openid"})
                sign_in(ada, flags)
                print("ok", method, flags[0], flush=True)


if __name__ == "__main__":
    main()
