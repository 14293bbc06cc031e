// A development cluster, a browser that reaches only loopback, and a reverse proxy.

import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { chmodSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { tmpdir } from "node:os";
import path from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { chromium } from "playwright-core";

export class Cluster {
  /** @param {string} binary */
  constructor(binary) {
    this.binary = path.resolve(binary);
    this.directory = mkdtempSync(path.join(tmpdir(), "palisade-console-"));
    // Tasks run as other users, and read files here.
    chmodSync(this.directory, 0o711);
    this.env = {
      HOME: this.directory,
      PATH: `${path.dirname(this.binary)}:${process.env.PATH}`,
      PALISADE_DOCKER_SOCKET: "off",
    };
    /** @type {import("node:child_process").ChildProcess | undefined} */
    this.ui = undefined;
  }

  /**
   * Runs the CLI, and returns what it prints.
   * @param {string} line Arguments, separated by spaces.
   * @param {string} [token] Default: the admin's.
   */
  async cli(line, token) {
    const env = token ? { ...this.env, PALISADE_TOKEN: token } : this.env;
    const options = { cwd: this.directory, env, timeout: 90000 };
    return (await promisify(execFile)(this.binary, line.split(" "), options)).stdout;
  }

  /**
   * Writes a spec, and returns its file name.
   * @param {{name: string} & Record<string, unknown>} spec
   */
  file(spec) {
    writeFileSync(path.join(this.directory, `${spec.name}.json`), JSON.stringify(spec));
    return `${spec.name}.json`;
  }

  /**
   * @param {string} name
   * @param {string} role
   */
  async token(name, role) {
    await this.cli(`api-token create ${name} --role ${role} --out ${name}.token`);
    return readFileSync(path.join(this.directory, `${name}.token`), "utf8").trim();
  }

  /** Starts `palisade ui`, and returns its link. */
  async link() {
    const ui = spawn(this.binary, ["ui", "--no-open"], { env: this.env, stdio: ["ignore", "pipe", "inherit"] });
    this.ui = ui;
    for await (const line of createInterface({ input: ui.stdout })) return line;
    throw new Error("palisade ui printed no link");
  }

  stop() {
    this.ui?.kill();
    execFileSync(this.binary, ["dev", "stop"], { cwd: this.directory, env: this.env });
    rmSync(this.directory, { recursive: true, force: true });
  }
}

export function launch() {
  const found = process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" });
  const args = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
    "--no-first-run",
    "--no-proxy-server",
  ];
  return chromium.launch({ executablePath: found.trim(), args });
}

/**
 * Serves on a free loopback port, and returns the origin.
 * @param {http.RequestListener} listener
 */
export async function serve(listener) {
  const server = http.createServer(listener).listen(0, "127.0.0.1").unref();
  await once(server, "listening");
  return `http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}`;
}

/**
 * A reverse proxy that only strips a prefix. Returns the console's URL behind it.
 * @param {string} target The console's own URL.
 * @param {string} ca
 */
export async function behindPrefix(target, ca) {
  const prefix = "/tools/palisade/";
  const origin = await serve((request, response) => {
    if (!request.url?.startsWith(prefix)) return void response.writeHead(404).end();
    const { host: _, ...headers } = request.headers;
    const upstream = https.request(target + request.url.slice(prefix.length), { method: request.method, headers, ca });
    upstream.on("response", (from) => from.pipe(response.writeHead(from.statusCode ?? 502, from.headers)));
    upstream.on("error", () => response.destroy());
    response.on("close", () => upstream.destroy());
    request.pipe(upstream);
  });
  return origin + prefix;
}
