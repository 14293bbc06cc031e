// An app's page says how the app is, and what a button has done.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { cluster, inspect, open, run } from "./harness.js";
import { follow, press, shows, step } from "./steps.js";

/** @typedef {import("playwright-core").Page} Page */

const QUICK = { update: { minHealthy: "0s" }, stopGrace: "1s" };

/**
 * The flags that deploy a service with a volume, which is updated in place, and one that has a secret.
 * @param {string} release
 */
function shop(release) {
  const command = ["sh", "-c", `echo release ${release}; exec sleep 600`];
  const db = { name: "db", task: { command, mounts: [{ volume: "data", path: "data" }] }, ...QUICK };
  const web = { name: "web", task: { command: ["sleep", "600"], env: { KEY: { secret: "key" } } }, ...QUICK };
  return `--app shop -f ${cluster.file(db)} -f ${cluster.file(web)}`;
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function conditions(page, root) {
  await step("a stopped app is stopped in the console and in the CLI", async () => {
    await cluster.cli("stop --app shop web");
    await page.goto(`${root}apps/shop`);
    await shows(page, "#heading .badge", "partly stopped");
    await cluster.cli("stop --app shop");
    await shows(page, "#heading .badge", /^stopped/);
    assert.equal(await page.locator("#summary .ok").count(), 0);
    assert.match(await cluster.cli("app ls"), /shop +stopped/);
    await inspect(page, "app-stopped");
  });
  await step("start and stop an app", async () => {
    await press(page, "Start");
    await shows(page, "#heading .badge", "running");
    await press(page, "Stop");
    await shows(page, "#question", "Stop all services of shop");
    await press(page, "Confirm");
    await shows(page, "#heading .badge", /^stopped/);
    await press(page, "Start");
    await shows(page, "#summary", "ServingYes2 of 2");
  });
  await step("a crash loop is not green between its crashes", async () => {
    // From the fourth on its runs are longer, so that the page is read while one lasts.
    const crash = "echo >> data/runs; [ $(wc -l < data/runs) -gt 3 ] && sleep 15; sleep 2; exit 3";
    // It begins only after its deploy, which would otherwise fail.
    const script = `until [ -e data/go ]; do sleep 0.2; done; ${crash}`;
    const task = { command: ["sh", "-c", script], mounts: [{ volume: "data", path: "data" }] };
    await cluster.cli(`up --app flaky -f ${cluster.file({ name: "worker", task, ...QUICK })}`);
    await cluster.cli("exec --app flaky worker -- touch data/go");
    await page.goto(`${root}apps/flaky`);
    await shows(page, "#services tr", /crash loop.*has crashed \d+ times in a row, last with exit code 3/);
    await shows(page, "#instances .badge", "crash loop");
    await shows(page, "#summary", "1 of 1 instances healthy");
    await shows(page, "#heading .badge", "crash loop");
    assert.equal(await page.locator("main .ok").count(), 0);
    assert.match(await cluster.cli("workload ls"), /flaky-worker +crashLoop/);
    assert.match(await cluster.cli("why flaky-worker"), /is in a crash loop at deploy 1/);
    const overview = await page.context().newPage();
    await overview.goto(root);
    await shows(overview, "#needs-attention li", /crash loop.*flaky-worker/);
    await overview.locator("#workloads").getByRole("link", { name: "1 crash loop" }).click();
    await shows(overview, "#all-workloads tr", "flaky-worker");
    await overview.close();
    await inspect(page, "app-crash-loop");
  });
  await step("a service that has an older value of a secret is named until it restarts", async () => {
    await cluster.cli(`secret set key --from-file ${cluster.file({ name: "second" })}`);
    await page.goto(`${root}secrets`);
    await shows(page, "#all-secrets tr", /older value shop-web/);
    await inspect(page, "older-secret");
    await page.goto(`${root}apps/shop`);
    await shows(page, "main .notice.warn", "web: it has an older value of the secret key");
    await press(page, "Restart");
    await press(page, "Confirm");
    await page.locator("main .notice.warn").waitFor({ state: "detached" });
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function deploys(page, root) {
  await step("each line of the log has the number of its own deploy", async () => {
    await cluster.cli("exec --app shop db -- touch data/early");
    await cluster.cli(`up ${shop("two")}`);
    await page.goto(`${root}apps/shop/logs`);
    for (const [release, deploy] of Object.entries({ one: 1, two: 2 })) {
      const line = page.locator("[role=log] div", { hasText: `release ${release}` }).last();
      assert.match((await line.locator("span[title]").getAttribute("title")) ?? "", new RegExp(`deploy ${deploy},`));
    }
  });
  await step("the logs tab has the output of a failed migration", async () => {
    const task = { command: ["sh", "-c", "echo no such $((6 * 7)) column; exit 1"] };
    await assert.rejects(cluster.cli(`up ${shop("two")} -f ${cluster.file({ name: "migrate", oneOff: true, task })}`));
    await shows(page, "#step-migrate [role=log]", "no such 42 column");
    await inspect(page, "app-failed-migration");
  });
  await step("a rollback that changes nothing says so", async () => {
    await cluster.cli("app rollback shop --to 2");
    await follow(page, "History");
    await page.locator("#deploy-2").getByRole("button", { name: "Roll back", exact: true }).click();
    await press(page, "Confirm");
    await shows(page, "#toasts", "Roll back: nothing has changed.");
    await press(page, "Dismiss");
    await inspect(page, "app-rollbacks");
  });
  await step("roll back with data from the history", async () => {
    await cluster.cli("exec --app shop db -- touch data/late");
    await page.locator("#deploy-1").getByRole("button", { name: "Roll back with data" }).click();
    await shows(page, "#question", /Return shop to deploy 1 and its data of .* Later writes are set aside/);
    await press(page, "Confirm");
    await shows(page, "#summary", /ServingYes.*RunningDeploy 5/);
    assert.equal(await cluster.cli("exec --app shop db -- ls data/"), "early\n");
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function variables(page, root) {
  await step("the variables form stores what is typed, and says that no service gets it", async () => {
    await page.goto(`${root}apps/shop/variables`);
    await page.locator("#values").fill("PASSWORD=a$$b #c");
    await press(page, "Set variables");
    await shows(page, "#variables td", "PASSWORD");
    assert.equal(await cluster.cli("env get PASSWORD --app shop"), "a$$b #c\n");
    await shows(page, "#variables-form .notice.warn", "Stored PASSWORD, but no service has changed.");
    assert.equal(await page.locator("#variables-form .ok").count(), 0);
    await inspect(page, "app-unused-variable");
  });
  await step("the variables form reads a .env file on request", async () => {
    await page.locator("#values").fill('KEY="two\nlines"');
    await press(page, "Set variables");
    await shows(page, "#toasts", "line 2 is not NAME=VALUE");
    await page.getByLabel("Read it as a").check();
    await press(page, "Set variables");
    await shows(page, "#variables td", "KEY");
    assert.equal(await cluster.cli("env get KEY --app shop"), "two\nlines\n");
  });
}

await run(async () => {
  const { page, root } = await open();
  writeFileSync(`${cluster.directory}/first`, "first");
  await cluster.cli("secret set key --from-file first");
  await cluster.cli(`up ${shop("one")}`);
  await conditions(page, root);
  await deploys(page, root);
  await variables(page, root);
});
