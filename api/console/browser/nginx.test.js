// The console under a path behind nginx, with the shipped configuration changed as the guide says. Needs nginx and openssl.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import net from "node:net";
import { setTimeout as pause } from "node:timers/promises";
import { cluster, open, run, signIn } from "./harness.js";
import { follow, press, shows, step } from "./steps.js";

const PREFIX = "/tools/palisade/";
const START_LIMIT_MS = 45000;

async function freePort() {
  const server = net.createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = /** @type {net.AddressInfo} */ (server.address());
  await once(server.close(), "close");
  return port;
}

/**
 * @param {number} port
 * @param {string[]} replicas Their URLs.
 */
function site(port, replicas) {
  const text = readFileSync(new URL("../../../deploy/nginx/palisade.conf", import.meta.url), "utf8")
    .replace("listen 443", `listen 127.0.0.1:${port}`)
    .replace(/10\.0\.0\.(\d):7401/g, (_, number) => new URL(replicas[number - 1]).host)
    .replaceAll("palisade.example.com", "localhost")
    .replace("location / {", `location ${PREFIX} {`)
    .replace("proxy_pass https://palisade;", "proxy_pass https://palisade/ui/; proxy_buffering off;");
  for (const [, address] of text.matchAll(/^\s*(?:server|listen) ([^{\s]+) /gm))
    assert.match(address, /^127\.0\.0\.1:/);
  return text;
}

/**
 * Returns the console's URL behind it.
 * @param {string[]} replicas
 */
async function startNginx(replicas) {
  const cwd = `${cluster.directory}/nginx`;
  mkdirSync(`${cwd}/palisade`, { recursive: true });
  writeFileSync(`${cwd}/palisade/ca.pem`, JSON.parse(await cluster.cli("cluster trust -o json")).caPem);
  const request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=localhost";
  const files = "-keyout palisade/privkey.pem -out palisade/fullchain.pem";
  execFileSync("openssl", `${request} ${files}`.split(" "), { cwd, stdio: "ignore" });

  const port = await freePort();
  const temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((kind) => `${kind}_temp_path temp;`);
  const http = `http { access_log off; ${temporary.join(" ")}\n${site(port, replicas)} }`;
  writeFileSync(`${cwd}/nginx.conf`, `daemon off; master_process off; pid nginx.pid; events {} ${http}`);
  const nginx = spawn("nginx", ["-e", "stderr", "-p", cwd, "-c", `${cwd}/nginx.conf`], { stdio: "inherit" });
  process.once("exit", () => nginx.kill());

  for (const deadline = Date.now() + START_LIMIT_MS; ; await pause(50)) {
    const probe = net.connect(port, "127.0.0.1");
    try {
      await once(probe, "connect");
      probe.destroy();
      return `https://127.0.0.1:${port}${PREFIX}`;
    } catch (error) {
      if (Date.now() > deadline || nginx.exitCode !== null) throw error;
    }
  }
}

await run(async () => {
  const { dev } = await open();
  const root = await startNginx(dev.addrs);
  const task = { command: ["sh", "-c", "echo started; sleep 600"] };
  await cluster.cli(`workload apply -f ${cluster.file({ name: "web", task, update: { minHealthy: "0s" } })}`);
  const page = await signIn(`${root}workloads/web`, await cluster.token("admin", "cluster-admin"));

  await step("a change, live updates and a log pass through nginx", async () => {
    await shows(page, "[role=log]", "started");
    await page.getByLabel("Instances", { exact: true }).fill("2");
    await press(page, "Scale");
    await shows(page, "#instances tr", /web-2.*healthy/);
  });
  await step("every link and the cookie stay under the path", async () => {
    for (const href of await page.evaluate(() => [...document.links].map((link) => link.href))) {
      assert(href.startsWith(root), href);
    }
    const cookies = await page.context().cookies();
    assert.deepEqual([...new Set(cookies.map((cookie) => cookie.path))], [PREFIX.slice(0, -1)]);
  });
  await step("the terminal and signing out work there", async () => {
    await follow(page, "web-1");
    await follow(page, "Terminal");
    await press(page, "Connect");
    await shows(page, "#shell [role=status]", /^Connected/);
    await page.keyboard.type("echo $((6 * 7))x\n");
    await shows(page, ".xterm-rows", "42x");
    await press(page, "Sign out");
    await shows(page, "h1", "Sign in");
    assert(page.url().startsWith(`${root}sign-in`));
  });
});
