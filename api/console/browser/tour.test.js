// A tour of the console's pages.

import assert from "node:assert/strict";
import { mkdirSync, readFileSync } from "node:fs";
import { gatewayErrors } from "./errors.js";
import { cluster, inspect, open, run, signIn } from "./harness.js";
import { follow, press, shows, step } from "./steps.js";
import { behindPrefix, serve } from "./support.js";

/** @typedef {import("playwright-core").Page} Page */

const HOSTILE = "<img src=x onerror=alert(1)>";
const SPEC = String.raw`name: web
count: 2
task:
  command: [sh, -c, 'printf "\033[31m%s\n" "$TEXT"; while :; do echo "tick $((i+=1))"; sleep 1; done']
  env: {TEXT: "${HOSTILE}"}
requires: [database]
resources: {cpumem: {cpu-request: 0.2, memory-request: 256MiB}}
update: {minHealthy: 0s}
stopGrace: 1s
`;

/** @param {Page} page */
async function workloads(page) {
  await step("apply a spec and watch it roll out", async () => {
    await follow(page, "Workloads");
    await follow(page, "Apply a spec");
    await page.locator("textarea").fill("name: [");
    await press(page, "Plan");
    await shows(page, "#plans", "not valid YAML");
    await page.locator("textarea").fill(SPEC);
    await press(page, "Plan");
    await shows(page, "#plans", /web-1 on node-\d/);
    await press(page, "Apply");
    await shows(page, "#rollout .meter", "Healthy2 of 2");
    await follow(page, "Edit");
    await page.locator("textarea").fill(SPEC.replace("tick", "tock"));
    await cluster.cli("workload scale web 1 --no-wait");
    await press(page, "Plan");
    await shows(page, "#conflict ins", "count: 1");
    await inspect(page, "conflict");
    await page.reload();
    await page.locator("textarea").fill(SPEC.replace("tick", "tock"));
    await press(page, "Plan");
    await shows(page, "#plans ins", "tock");
    await inspect(page, "apply");
    await press(page, "Apply");
    await shows(page, "#rollout", "Rollout of version 3 complete");
  });
  await step("scale, without a live update disturbing what is typed", async () => {
    await page.getByLabel("Instances", { exact: true }).fill("4");
    await cluster.cli("workload scale web 3 --no-wait");
    await shows(page, "#rollout .meter", "of 3");
    await page.keyboard.press("Enter");
    await shows(page, "#rollout .meter", "Healthy4 of 4");
    await page.getByLabel("Instances", { exact: true }).fill("0");
    await press(page, "Scale");
    await shows(page, "#question", "Scale web to 0?");
    await press(page, "Back");
  });
  await step("see charts, events, and the log of replaced instances", async () => {
    await shows(page, "#usage strong", "cores");
    await shows(page, "#events li", "version 3");
    await shows(page, "[role=log] .i1", /web-\d/);
    await inspect(page, "workload");
    await page.getByLabel("Search the log").fill("TICK 1");
    await shows(page, "#logs [role=status]", /^[1-9]\d* matching/);
    assert.match(await page.getByRole("log").innerText(), /^(.*tick 1\d*\n?)+$/);
    const [download] = await Promise.all([page.waitForEvent("download"), follow(page, "Download")]);
    assert.match(readFileSync(await download.path(), "utf8"), /web-\d.*tick 1/);
  });
  await step("follow and search a log, which stays text", async () => {
    await page.locator("#instances tr", { hasText: "healthy" }).first().getByRole("link").first().click();
    await shows(page, "[role=log] .a1", HOSTILE);
    const lines = (await page.getByRole("log").innerText()).split("\n").length;
    await shows(page, "[role=log]", `tock ${lines}`);
    await inspect(page, "instance");
    await page.keyboard.press("/");
    await page.keyboard.type("onerror");
    await shows(page, "#logs [role=status]", /^1 matching/);
  });
  await step("use the terminal", async () => {
    await follow(page, "Terminal");
    await press(page, "Connect");
    await shows(page, "#shell [role=status]", /^Connected/);
    await page.keyboard.type("echo $((6 * 7))x\n");
    await shows(page, ".xterm-rows", "42x");
    await inspect(page, "terminal");
    await page.keyboard.type("exit 3\n");
    await shows(page, "#shell [role=status]", "Exited with code 3.");
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function jobs(page, root) {
  await step("watch a DAG run", async () => {
    await page.goto(`${root}jobs`);
    /** @type {(name: string, after: string[], script: string) => object} */
    const task = (name, after, script) => ({ name, after, task: { command: ["sh", "-c", script] } });
    const steps = [
      task("fetch", [], "true"),
      task("lint", ["fetch"], "true"),
      task("test", ["fetch"], `echo testing; until [ -e ${cluster.directory}/go.json ]; do sleep 0.2; done`),
      task("publish", ["lint", "test"], "echo published"),
    ];
    await cluster.cli(`job run --no-wait -f ${cluster.file({ name: "release", steps })}`);
    await follow(page, "pipeline release");
    await shows(page, ".graph .ok", "lint");
    await shows(page, ".graph .busy", "test");
    await shows(page, "[role=log]", "testing");
    assert.equal(await page.locator(".graph .edge").count(), 4);
    await inspect(page, "job");
    cluster.file({ name: "go" });
    await shows(page, "#heading .badge", "done");
    await shows(page, "[role=log]", "published");
  });
  await step("cancel a job, and restart an instance", async () => {
    const steps = [{ name: "wait", task: { command: ["sleep", "600"] } }];
    await cluster.cli(`job run --no-wait -f ${cluster.file({ name: "slow", steps })}`);
    await cluster.cli(`job run -f ${cluster.file({ name: "yearly", schedule: { cron: "0 0 1 1 *" }, steps })}`);
    await page.goto(`${root}jobs`);
    await press(page, "Pause");
    await shows(page, "#schedules tr", /yearly.*paused/);
    await follow(page, "pipeline slow");
    await press(page, "Cancel");
    await press(page, "Confirm");
    await shows(page, "#heading .badge", "cancelled");
    await page.goto(`${root}instances/postgres-1`);
    await press(page, "Restart");
    await press(page, "Confirm");
    await shows(page, "#toasts", "accepted");
    await follow(page, "Jobs");
    await shows(page, "#recent-jobs tr", /restart.*done/);
  });
  await step("drain a node", async () => {
    await page.goto(`${root}nodes/node-2`);
    await press(page, "Drain");
    await press(page, "Confirm");
    await shows(page, "#drain .badge", "done");
    await shows(page, "#instances", "No instances.");
    await inspect(page, "drained");
    await press(page, "Uncordon");
    await shows(page, "#heading button", /^Cordon/);
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function deletions(page, root) {
  await step("delete a workload and a secret, whose value is never shown", async () => {
    await cluster.cli(`secret set password --from-file ${cluster.file({ name: "hunter2" })}`);
    await cluster.cli(`workload apply --no-wait -f ${cluster.file({ name: "old", task: { command: ["true"] } })}`);
    for (const [path, name] of [
      ["secrets", "password"],
      ["workloads/old", "old"],
    ]) {
      await page.goto(root + path);
      await shows(page, "main", name);
      assert.doesNotMatch(await page.content(), /hunter2/);
      await press(page, "Delete");
      await press(page, "Confirm");
      await page.getByText(name, { exact: true }).first().waitFor({ state: "detached" });
    }
  });
}

/** @param {string} root */
async function tenant(root) {
  await step("a tenant's user sees the quota, sets a secret, restarts an app and meets no dead link", async () => {
    await cluster.cli("tenant create acme");
    const token = await cluster.token("acme", "operator --tenant acme");
    const task = { command: ["sleep", "600"], mounts: [{ volume: "data", path: "data" }] };
    await cluster.cli(`up --app blog -f ${cluster.file({ name: "site", task, update: { minHealthy: "0s" } })}`, token);
    const page = await signIn(root, token);
    await shows(page, "#quota", "1, no limit");
    await shows(page, "#apps .app", /blog.*Healthy1 \/ 1.*deploy 1.*Last backupnone.*Standbynone/);
    await shows(page, "#recent-events li", "App blog completed deploy 1");
    assert.equal(await page.locator("#production-risks").count(), 0);
    await inspect(page, "tenant");
    await follow(page, "More");
    await follow(page, "Secrets");
    await page.locator("#secret").fill("key");
    await page.getByLabel("Value").fill("hunter2");
    await press(page, "Set secret");
    await shows(page, "#question", "Tenant acme:");
    await press(page, "Confirm");
    await shows(page, "#all-secrets tr", /key\s*acme/);
    const pid = async () => JSON.parse(await cluster.cli("instance ls -o json", token))[0]?.status.pid;
    const before = await pid();
    await page.goto(`${root}apps/blog#variables`);
    await page.locator("#values").pressSequentially("MODE=test");
    await press(page, "Set variables");
    await shows(page, "#variables-form", "Stored MODE");
    await press(page, "Restart");
    await press(page, "Confirm");
    await shows(page, "#toasts", "accepted");
    const deadline = Date.now() + 45000;
    while (((await pid()) || before) === before) assert(Date.now() < deadline);
    for (const href of await page.evaluate(() => [...document.links].map((link) => link.href))) {
      assert.equal(await page.evaluate(async (url) => (await fetch(url)).status, href), 200, href);
    }
    await page.close();
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function volumes(page, root) {
  await step("delete, undelete, back up and restore a volume", async () => {
    const store = `${cluster.directory}/store`;
    mkdirSync(store);
    await cluster.cli("volume cp store db-1.data:");
    await cluster.cli(`volume-store set default --url ${store} --password-file ${cluster.file({ name: "password" })}`);
    await page.goto(`${root}volumes`);
    await press(page, "Delete");
    await press(page, "Confirm");
    await shows(page, "#all-volumes", "No volumes");
    await press(page, "Undelete");
    await follow(page, "db-1.data");
    for (const action of ["Back up now", "Restore"]) {
      await page.getByRole("button", { name: action }).waitFor();
      await page.locator("#details dt", { hasText: "Job" }).waitFor({ state: "detached" });
      await press(page, action);
      await press(page, "Confirm");
    }
    await shows(page, "main", "db-1.data~old-");
    await page.goto(`${root}volumes/db-1.data`);
    await inspect(page, "volume");
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function snapshots(page, root) {
  await step("take a snapshot of an app, and return to it", async () => {
    const task = { command: ["sleep", "600"], mounts: [{ volume: "data", path: "data" }] };
    await cluster.cli(`up --app wiki -f ${cluster.file({ name: "pages", task, update: { minHealthy: "0s" } })}`);
    await cluster.cli("exec --app wiki pages -- touch data/early");
    await page.goto(`${root}apps/wiki`);
    await follow(page, "Data");
    await page.getByLabel("Note for the snapshot").fill(HOSTILE);
    await press(page, "Take a snapshot");
    await shows(page, "#snapshots tr", HOSTILE);
    await cluster.cli("exec --app wiki pages -- touch data/late");
    await follow(page, "Restore or clone");
    await press(page, "Show changes");
    await shows(page, "#restore-plan", "pages");
    await inspect(page, "snapshot");
    await press(page, "Restore");
    await shows(page, "#question", /deploy 1 and its data of .* Later writes are set aside/);
    await press(page, "Confirm");
    await shows(page, "#summary", /ServingYes.*RunningDeploy 2.*UndoCode and data.*BackupNone.*StandbyNone/);
    assert.equal(await cluster.cli("exec --app wiki pages -- ls data/"), "early\n");
    assert.equal(await page.locator("main .notice.bad").count(), 0);
  });
  await step("clone the data that the restore has set aside", async () => {
    await follow(page, "Before deploy 2");
    await page.getByLabel("Name of the new app").fill("wiki-copy");
    await press(page, "Clone");
    // Nothing confines a plain process.
    await shows(page, "#toasts", /Clone failed.*network/);
    await page.getByLabel("network:").check();
    await page.getByLabel("node:").check();
    await press(page, "Clone");
    await shows(page, "#clone-form dl", /Password\S+/);
    await inspect(page, "clone");
    await follow(page, "Open wiki-copy");
    await shows(page, "#summary", /ServingYes.*RunningDeploy 1/);
    assert.equal(await cluster.cli("exec --app wiki-copy pages -- ls data/"), "early\nlate\n");
  });
}

/**
 * @param {Page} page
 * @param {string} app The URL of the app that `snapshots` has restored.
 */
async function tabs(page, app) {
  await step("an app's history has one row for a deploy, with its author, its changes and its error", async () => {
    const migrate = cluster.file({ name: "migrate", oneOff: true, task: { command: ["false"] } });
    await assert.rejects(cluster.cli(`up --app wiki -f pages.json -f ${migrate}`));
    await page.goto(`${app}#timeline`);
    await shows(page, "#deploy-3", /failed.* by bootstrap.*migrate: added.*Snapshot before it/);
    await shows(page, "#deploy-2", /done.*restore.*Snapshot before it/);
    assert.equal(await page.locator(".history li").count(), 4);
    assert.doesNotMatch(await page.locator("body").innerText(), /token\/|job logs/);
    await page.locator("#deploy-3 summary").click();
    assert.match(await page.locator("#deploy-3").innerText(), /job logs/);
  });
  await step("each tab of an app has its address, and its log has the numbers of deploys", async () => {
    for (const [tab, selector, text] of [
      ["Overview", "#summary", "Deploy 3 failed"],
      ["History", "#timeline", HOSTILE],
      ["Logs", "[role=log]", "started, deploy 1"],
      ["Variables", "#variables", "No variables"],
      ["Data", "#snapshots", "before deploy 3"],
    ]) {
      await page.locator(".tabs").getByRole("link", { name: tab }).click();
      await shows(page, ".tabs [aria-current]", tab);
      await page.reload();
      await shows(page, selector, text);
      await inspect(page, `app-${tab.toLowerCase()}`);
    }
  });
}

/** @param {string} root The console behind a reverse proxy. */
async function access(root) {
  const [requester, approver, viewer] = await Promise.all([
    cluster.token("requester", "operator"),
    cluster.token("approver", "operator"),
    cluster.token("viewer", "viewer"),
  ]);
  await step("sign in under a path prefix, and approve a request", async () => {
    await cluster.cli("approval policy set _ --require 1=1");
    const page = await signIn(root, approver);
    await cluster.cli("workload rm report --no-wait", requester);
    await page.locator("#needs-attention li", { hasText: "Approval of" }).getByRole("link").click();
    await shows(page, "#what-it-does", "workloads.remove");
    await inspect(page, "approval");
    const json = { state: "failed", ended: { why: "the plan has changed" } };
    await page.route("**/approvals.approve", (route) => route.fulfill({ json }), { times: 1 });
    await press(page, "Approve");
    await press(page, "Confirm");
    await shows(page, "#toasts", "failed: the plan has changed");
    await press(page, "Approve");
    await press(page, "Confirm");
    await shows(page, "#heading .badge", "released");

    const elsewhere = await page.context().newPage();
    await elsewhere.goto(await serve((_, response) => response.end("another origin")));
    const request = { method: "POST", mode: "no-cors", credentials: "include", body: '{"workload":"web","count":0}' };
    await elsewhere.evaluate(`fetch("${root}call/workloads.scale", ${JSON.stringify(request)}).catch(String)`);
    assert.equal(JSON.parse(await cluster.cli("workload show web -o json")).count, 4);

    await press(page, "Sign out");
    await shows(page, "h1", "Sign in");
    await page.goto(root);
    await page.getByLabel("API token").fill("pal_wrong");
    await press(page, "Sign in");
    await shows(page, "#toasts", "invalid, expired or revoked");
    await inspect(page, "sign-in");
    await page.context().close();
  });
  await step("a viewer has no buttons, and goes to sign-in when the token is revoked", async () => {
    const page = await signIn(`${root}workloads/web`, viewer);
    assert.deepEqual(await page.locator("main button").allInnerTexts(), ["Copy"]);
    await cluster.cli("api-token revoke viewer");
    await shows(page, "h1", "Sign in");
    await page.context().close();
  });
}

/** @param {Page} page */
async function failover(page) {
  await follow(page, "Cluster");
  await shows(page, "#leader", "Replica");
  const leader = await page.locator("#leader .figure").innerText();
  await page.evaluate("window.isSameDocument = true");
  await cluster.cli("dev kill-leader");
  await shows(page, "#leader .figure", new RegExp(`^(?!${leader})Replica`));
  assert.equal(await page.evaluate("window.isSameDocument"), true);
  assert.equal(await page.locator("#offline").textContent(), "");
}

async function main() {
  const { dev, page, root } = await open();
  const task = { command: ["sleep", "600"] };
  const database = { name: "postgres", provides: ["database"], ports: [{ name: "sql" }], task };
  const report = { name: "report", requires: ["database", "web"], placement: { labels: { disk: "ssd" } }, task };
  await Promise.all([database, report].map((it) => cluster.cli(`workload apply --no-wait -f ${cluster.file(it)}`)));
  await step("sign in with the link of palisade ui", async () => {
    await shows(page, "#nodes", "2 ready");
    await shows(page, "#needs-attention", "report");
  });
  await step("the overview has risks and real use, and its menu no unused pages", async () => {
    await shows(page, "#production-risks li", "has no scheduled backup");
    await page.getByText("If node-1 dies").click();
    await shows(page, "#loss-node-1 li", "Loses");
    await shows(page, "#resources", /CPU used.*reserved/);
    assert.doesNotMatch(await page.locator(".sidebar").innerText(), /Machines|Volumes|Approvals/);
  });
  await workloads(page);
  await jobs(page, root);
  await deletions(page, root);
  await volumes(page, root);
  await snapshots(page, root);
  await tabs(page, `${root}apps/wiki`);
  await gatewayErrors(page, `${root}apps/wiki`);
  await step("inspect the other pages", async () => {
    const paths = ["", "workloads", "workloads/web/versions", "workloads/report", "nodes", "nodes/node-1", "jobs"];
    paths.push("services?without=node-1", "cluster", "approvals", "audit", "events", "lists", "lists/role/ls", "none");
    paths.push("routes", "apps", "up", "volumes", "secrets", "tokens", "schedules/yearly");
    for (const path of paths) {
      await page.goto(root + path);
      await inspect(page, path.replace(/\?.*/, "").replaceAll("/", "-") || "overview");
    }
  });
  const prefixed = await behindPrefix(dev.console, JSON.parse(await cluster.cli("cluster trust -o json")).caPem);
  await tenant(prefixed);
  await access(prefixed);
  await step("the cluster page follows a failover without a reload", () => failover(page));
}

await run(main);
