"""Serve fakepve on loopback with one template, and print its URL."""

import asyncio
import sys

from fakepve import FakePve


async def main(token_id: str, secret: str) -> None:
    pve = FakePve(host="127.0.0.1", port=0)
    pve.time_scale = 0
    pve.apitokens[token_id] = secret
    disk = {"scsi0": "local-lvm:base-9000-disk-0,size=3G"}
    pve.add_vm(9000, "debian", template=True, config=disk)
    await pve.start("cert.pem", "key.pem")
    print(f"https://127.0.0.1:{pve.port}", flush=True)
    await asyncio.sleep(300)


asyncio.run(main(*sys.argv[1:]))
