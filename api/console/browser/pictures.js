// Takes the manual's pictures of three apps on `palisade dev`. Usage: node browser/pictures.js PALISADE DIRECTORY

import { mkdirSync } from "node:fs";
import { Cluster, launch } from "./support.js";

const [binary, directory] = process.argv.slice(2);
const cluster = new Cluster(binary);
const update = { minHealthy: "0s" };

/**
 * @param {string} app
 * @param {number} count
 */
function web(app, count) {
  return {
    name: "web",
    count,
    task: { command: ["palisade", "hello"] },
    ports: [{ name: "http" }],
    health: { http: { port: "http", path: "/healthz" } },
    routes: [{ host: `${app}.localhost` }],
    resources: { cpumem: { "cpu-request": 0.1, "memory-request": "128MiB" } },
    update,
  };
}

const redis = {
  name: "redis",
  task: {
    command: ["redis-server", "--port", "0", "--unixsocket", "redis.sock", "--dir", "data", "--appendonly", "yes"],
    mounts: [{ volume: "data", path: "data" }],
  },
  update,
};

const apps = {
  blog: [web("blog", 1), redis],
  docs: [web("docs", 2)],
  shop: [web("shop", 3), { ...redis, failover: { size: "256MiB" } }],
};

for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1));
process.once("exit", () => cluster.stop());

await cluster.cli("dev --detach");
mkdirSync(`${cluster.directory}/backups`);
await cluster.cli(`cluster backups set ${cluster.directory}/backups`);
for (const [app, specs] of Object.entries(apps)) {
  await cluster.cli(`up --app ${app} ${specs.map((spec) => `-f ${cluster.file(spec)}`).join(" ")}`);
}
const migrate = { name: "migrate", oneOff: true, task: { command: ["true"] } };
await cluster.cli(`up --app shop ${[...apps.shop, migrate].map((spec) => `-f ${cluster.file(spec)}`).join(" ")}`);
await cluster.cli("cluster backups now");
await cluster.cli("app verify shop --permit network,ports");

const browser = await launch();
const page = await browser.newPage({ viewport: { width: 1280, height: 860 } });
const link = await cluster.link();
await page.goto(link);
for (const text of ["in sync", "If node-1 dies", "CPU used"]) await page.getByText(text).first().waitFor();
await page.screenshot({ path: `${directory}/console-overview.png` });

await page.goto(new URL("apps/shop", link).href);
await page.getByText("in sync").first().waitFor();
await page.locator("[data-fragment*=traffic]").getByText("Loading").waitFor({ state: "hidden" });
await page.screenshot({ path: `${directory}/console-app.png` });

await browser.close();
process.exit(0);
