// A user with a home directory of their own, and no credential.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import https from "node:https";
import path from "node:path";
import { json } from "node:stream/consumers";

/** Everything that must not appear in a log. */
export const secrets = new Set();

export async function step(name, run) {
  await run();
  console.log(`ok ${name}`);
}

export class User {
  constructor(target, name) {
    this.binary = process.env.PALISADE_CLIENT ?? target.cluster.binary;
    this.home = path.join(target.cluster.directory, "users", name);
    this.env = { ...target.cluster.env, HOME: this.home };
    this.where = `--addr ${target.addr} --cacert ${this.write("ca.pem", target.ca)}`;
  }

  write(name, text) {
    const file = path.join(this.home, name);
    mkdirSync(path.dirname(file), { recursive: true });
    writeFileSync(file, text);
    return file;
  }

  /** Runs a program. `act` is called with the first match of `prompt` in its stderr. */
  async spawn(program, args, { env = {}, prompt, act } = {}) {
    const child = spawn(program, args, { cwd: this.home, env: { ...this.env, ...env }, timeout: 90000 });
    const result = { stdout: "", stderr: "" };
    let acting;
    child.stdout.on("data", (text) => {
      result.stdout += text;
    });
    child.stderr.on("data", (text) => {
      result.stderr += text;
      const found = prompt?.exec(result.stderr);
      if (found) acting ??= act(found).catch((error) => child.kill() && error);
    });
    [result.code] = await once(child, "close");
    const acted = await acting;
    if (acted instanceof Error) throw acted;
    for (const secret of secrets) assert(!(result.stdout + result.stderr).includes(secret), "a secret was printed");
    return result;
  }

  async ok(line, options) {
    const { code, stdout, stderr } = await this.spawn(this.binary, line.split(" "), options);
    assert.equal(code, 0, `${line}: ${stderr}`);
    return stdout;
  }

  async fails(line, message, options) {
    const { code, stderr } = await this.spawn(this.binary, line.split(" "), options);
    assert.notEqual(code, 0, line);
    assert.match(stderr, message);
  }

  token() {
    const token = /pal_s_[\w-]+/.exec(readFileSync(path.join(this.home, ".config/palisade/contexts.toml"), "utf8"))[0];
    secrets.add(token.slice(-43));
    return token;
  }
}

/** Posts to the API without a credential. */
export async function post(target, route, body) {
  const options = { method: "POST", ca: target.ca, headers: { "content-type": "application/json" } };
  const request = https.request(`https://${target.addr}/api/compute${route}`, options).end(JSON.stringify(body));
  const [response] = await once(request, "response");
  return json(response);
}
