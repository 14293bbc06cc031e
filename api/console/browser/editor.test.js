// The editors deploy what they show, and keep what was typed.

import assert from "node:assert/strict";
import { cluster, inspect, open, run, signIn } from "./harness.js";
import { follow, press, shows, step } from "./steps.js";
import { behindPrefix } from "./support.js";

/** @typedef {import("playwright-core").Page} Page */

/** @param {string[]} names */
function specs(...names) {
  return names
    .map((name) => `name: ${name}\ntask: {command: [sleep, "600"]}\nupdate: {minHealthy: 0s}\n`)
    .join("---\n");
}

/** @param {string} kind */
async function names(kind) {
  /** @type {{name: string}[]} */
  const records = JSON.parse(await cluster.cli(`${kind} ls -o json`));
  return records.map(({ name }) => name).sort();
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function plans(page, root) {
  await step("two specs are applied with one click", async () => {
    await page.goto(`${root}apply`);
    await page.locator("#text").fill(specs("one", "one"));
    await press(page, "Plan");
    await shows(page, "#plans", "there are two specs of one");
    await page.locator("#text").fill(specs("one", "two"));
    await press(page, "Plan");
    await shows(page, "#plan-for-two", "new workload");
    await inspect(page, "two-specs");
    await press(page, "Apply all 2");
    await shows(page, "#all-workloads", "two");
    assert.deepEqual(await names("workload"), ["one", "two"]);
  });
  await step("a spec that fails leaves the others on the page, and none is applied twice", async () => {
    await page.goto(`${root}apply`);
    await page.locator("#text").fill(specs("a", "b", "c"));
    await press(page, "Plan");
    await page.locator("#plan-for-a").getByRole("button", { name: "Apply" }).click();
    await shows(page, "#plan-for-a", "applied");
    await cluster.cli(`workload apply --no-wait -f ${cluster.file({ name: "c", task: { command: ["true"] } })}`);
    await press(page, "Apply all 3");
    await shows(page, "#toasts", "someone else changed this first");
    await shows(page, "#plan-for-b", "applied");
    assert.equal(await page.locator("#plan-for-c button").count(), 1);
  });
  await step("a corrected name takes the plan for the old one away", async () => {
    await page.goto(`${root}up`);
    await page.locator("#app").fill("sohp");
    await page.locator("#text").fill(specs("web"));
    await press(page, "Show changes");
    await shows(page, "#plans", "new app");
    await page.locator("#app").fill("shop");
    assert.equal(await page.locator("#plans button").count(), 0);
    await press(page, "Show changes");
    await press(page, "Deploy");
    await shows(page, "#heading .badge", "running");
    assert.deepEqual(await names("app"), ["shop"]);
  });
}

/** @param {string} root The console without `palisade ui`, which never signs out. */
async function drafts(root) {
  const [first, second] = await Promise.all(["first", "second"].map((name) => cluster.token(name, "operator")));
  const page = await signIn(`${root}apply?workload=one`, first);
  const draft = `${specs("one")}labels: {edited: "yes"}\n`;
  const stored = () => page.evaluate(() => sessionStorage.length);

  await step("a draft outlasts a sign-in, and still conflicts with a change in the meantime", async () => {
    await page.locator("#text").fill(draft);
    await cluster.cli("api-token revoke first");
    await page.getByLabel("API token").fill(second);
    await cluster.cli("workload scale one 2 --no-wait");
    await press(page, "Sign in");
    await shows(page, "h1", "Apply a spec");
    await shows(page, "#toasts", "Your draft is restored.");
    assert.equal(await page.locator("#text").inputValue(), draft);
    await press(page, "Plan");
    await shows(page, "#conflict ins", "count: 2");
  });
  await step("the browser keeps no draft after another page or a sign-out", async () => {
    await follow(page, "Nodes");
    await page.waitForURL(/nodes/);
    assert.equal(await stored(), 0);
    await page.goto(`${root}apply?workload=one`);
    await page.locator("#text").fill(draft);
    await press(page, "Sign out");
    await page.waitForURL(/sign-in/);
    assert.equal(await stored(), 0);
  });
}

await run(async () => {
  const { dev, page, root } = await open();
  await plans(page, root);
  await drafts(await behindPrefix(dev.console, JSON.parse(await cluster.cli("cluster trust -o json")).caPem));
});
