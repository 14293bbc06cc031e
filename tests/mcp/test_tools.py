"""Operates a cluster through `palisade mcp`, with the official Python SDK as the client.

Usage: test_tools.py BINARY. The environment selects the cluster, and the working directory is empty.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
from pathlib import Path

from mcp import Client, StdioServerParameters

BINARY = sys.argv[1]
PROJECT = Path("shop")
CANARY = "canary-4f1e"
OUTPUT_BYTES_MAX = 33 * 1024


def palisade(*arguments):
    return subprocess.run([BINARY, *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def write_app(release, mounts=True):
    script = f"seq 20000; echo release {release}; exec sleep 999"
    task = {"command": ["sh", "-c", script], "env": {"KEY": {"secret": "key"}, "PASSWORD": f"{CANARY}-{release}"}}
    task["mounts"] = [{"volume": "data" if mounts else "other", "path": "data"}]
    (PROJECT / "palisade.yaml").write_text(json.dumps({"name": "web", "task": task, "update": {"minHealthy": "0s"}}))


def connect(*flags):
    arguments = ["mcp", "--project-directory", str(PROJECT), *flags]
    return Client(StdioServerParameters(command=BINARY, args=arguments, env=dict(os.environ)))


async def call(client, tool, fails=False, **arguments):
    result = await client.call_tool(tool, arguments)
    text = result.content[0].text
    assert fails is None or result.is_error == fails, f"{tool} {arguments}: {text}"
    assert CANARY not in text, f"{tool} returns a value: {text}"
    assert len(text.encode()) <= OUTPUT_BYTES_MAX, f"{tool} returns {len(text)} characters"
    return text


async def check_marks(client):
    tools = (await client.list_tools()).tools
    changing = {tool.name for tool in tools if not tool.annotations.read_only_hint}
    assert changing == {"deploy", "restart", "rollback", "snapshot", "submit_job"}, changing


async def operate_an_app(client):
    write_app(1)
    await call(client, "deploy")
    assert "shop" in await call(client, "apps")
    assert "web" in await call(client, "status")

    write_app(2)
    assert "web" in await call(client, "diff")
    await call(client, "snapshot", message="before the second release")
    assert "before the second release" in palisade("app", "snapshots", "shop")
    await call(client, "deploy")
    await call(client, "rollback", to=1)
    await call(client, "restart", services=["web"])
    await call(client, "why", name="shop")
    await call(client, "doctor", fails=None)

    for _ in range(600):
        if "release 1" in await call(client, "logs", tail=1):
            break
        await asyncio.sleep(0.1)
    logs = await call(client, "logs", tail=0)
    assert "left out" in logs and logs.rstrip().endswith("release 1"), logs[-200:]


async def run_a_job(client):
    pipeline = {"name": "report", "steps": [{"name": "run", "task": {"command": ["echo", "all counted"]}}]}
    job = re.search(r"\b[a-z]+_01\w{24}\b", await call(client, "submit_job", pipeline=json.dumps(pipeline)))[0]
    await call(client, "follow_job", job=job, seconds=120)
    assert "all counted" in await call(client, "job_logs", job=job)


async def check_limits(client):
    """MCP-1"""
    write_app(3, mounts=False)
    assert "--" in await call(client, "deploy", fails=True)
    assert "unknown field `allow`" in await call(client, "deploy", fails=True, allow="delete-data")
    assert "Usage" not in await call(client, "why", fails=True, name="--help")
    await call(client, "diff", fails=True, app="shop --show-values")

    (PROJECT / ".env").write_text(f"PASSWORD={CANARY}\n")
    for path in [".env", "../other.yaml", "/other.yaml", "-"]:
        assert "cannot use" in await call(client, "submit_job", fails=True, file=path)


async def main():
    PROJECT.mkdir()
    Path("key").write_text(CANARY)
    palisade("secret", "set", "key", "--from-file", "key")
    async with connect() as client:
        await check_marks(client)
        await operate_an_app(client)
        await run_a_job(client)
        await check_limits(client)

    palisade("api-token", "create", "assistant", "--role", "app:blog", "--out", "blog.token")
    async with connect("--api-token-file", "blog.token") as client:
        assert "shop" not in await call(client, "apps")
        await call(client, "restart", fails=True, app="shop")


asyncio.run(main())
