#!/usr/bin/env python3
"""A Redfish BMC on loopback that powers one QEMU machine.

    bmc.py PORT UUID QEMU_COMMAND...

It prints each action. The machine always tries the network first, so the site decides what it boots.
"""

import json
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

SYSTEMS = "/redfish/v1/Systems"
SYSTEM = f"{SYSTEMS}/1"
RESET = f"{SYSTEM}/Actions/ComputerSystem.Reset"


class Machine:
    def __init__(self, uuid: str, command: list[str]) -> None:
        self.uuid = uuid
        self.command = [*command, "-uuid", uuid]
        self.process: subprocess.Popen[bytes] | None = None
        self.boot = {"BootSourceOverrideTarget": "None", "BootSourceOverrideEnabled": "Disabled"}

    def is_on(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def reset(self, kind: str) -> None:
        if kind != "On" and self.process is not None:
            self.process.terminate()
            self.process.wait()
        if kind == "On" and not self.is_on():
            self.boot["BootSourceOverrideEnabled"] = "Disabled"
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL)


class Handler(BaseHTTPRequestHandler):
    machine: Machine

    def respond(self, status: int, body: object) -> None:
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def do_GET(self) -> None:
        if self.path == SYSTEMS:
            self.respond(200, {"Members": [{"@odata.id": SYSTEM}]})
        elif self.path == SYSTEM:
            power = "On" if self.machine.is_on() else "Off"
            self.respond(200, {"UUID": self.machine.uuid, "PowerState": power, "Boot": self.machine.boot})
        else:
            self.respond(404, {})

    def do_POST(self) -> None:
        kind = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["ResetType"]
        if self.path != RESET or kind not in ("On", "ForceOff", "GracefulShutdown"):
            self.respond(400, {})
            return
        print(kind, flush=True)
        self.machine.reset(kind)
        self.respond(200, {})

    def do_PATCH(self) -> None:
        self.machine.boot.update(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["Boot"])
        print(self.machine.boot["BootSourceOverrideTarget"], flush=True)
        self.respond(200, {})


if __name__ == "__main__":
    Handler.machine = Machine(sys.argv[2], sys.argv[3:])
    HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
