// A click does one thing, to what the page shows. Also lists, consent and messages.

import assert from "node:assert/strict";
import { cluster, inspect, open, run, signIn } from "./harness.js";
import { follow, press, shows, step } from "./steps.js";

/** @typedef {import("playwright-core").Page} Page */

const TASK = { command: ["sh", "-c", "echo started; sleep 600"] };
/** More than the six connections of a browser can serve. */
const WINDOWS = 7;

/**
 * @param {Page} page
 * @param {string} root
 */
async function doubleClicks(page, root) {
  /** @type {string[]} */
  const posted = [];
  page.on("request", (request) => request.method() === "POST" && posted.push(request.url().split("/").at(-1) ?? ""));

  await step("the second half of a double click does not press the button that has appeared", async () => {
    await page.goto(`${root}nodes/node-1`);
    await press(page, "Cordon");
    const box = await page.getByRole("button", { name: "Uncordon" }).boundingBox();
    assert(box);
    await page.mouse.move(box.x + box.width - 10, box.y + 10);
    await page.mouse.down({ clickCount: 2 });
    await page.mouse.up({ clickCount: 2 });
    await press(page, "Drain");
    await press(page, "Back");
    assert.deepEqual(posted.splice(0), ["nodes.cordon"]);
    await press(page, "Uncordon");
    await shows(page, "#heading button", /^Cordon/);
  });
  await step("a quick second press, which the browser does not count, is ignored too", async () => {
    const submits = await page.getByRole("button", { name: "Cordon" }).evaluate((button) => {
      let count = 0;
      button.closest("form")?.addEventListener("submit", () => count++);
      for (const _ of [1, 2]) /** @type {HTMLElement} */ (button).click();
      return count;
    });
    assert.equal(submits, 1);
    await press(page, "Uncordon");
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function windows(page, root) {
  await step("a change arrives while many windows follow a page and a log", async () => {
    const others = [];
    for (let count = 0; count < WINDOWS; count++) {
      const other = await page.context().newPage();
      await other.goto(`${root}instances/zebra-1`);
      await shows(other, "[role=log]", "started");
      others.push(other);
    }
    await page.goto(`${root}nodes/node-1`);
    await press(page, "Cordon");
    await press(page, "Uncordon");
    await shows(page, "#heading button", /^Cordon/);
    await Promise.all(others.map((other) => other.close()));
  });
  await step("a stream needs the session's token, because another site could open it", async () => {
    const url = `${root.replace("http", "ws")}nodes`;
    const outcome = await page.evaluate((url) => {
      const socket = new WebSocket(url, ["palisade.stream.v1", "csrf.wrong"]);
      return new Promise((resolve) => {
        for (const type of ["open", "error"]) socket.addEventListener(type, () => resolve(type));
      });
    }, url);
    assert.equal(outcome, "error");
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function consent(page, root) {
  await step("a refusal offers its harms as a choice, and not as a flag", async () => {
    const spec = { name: "site", count: 0, task: TASK, ports: [{ name: "http" }] };
    const guarded = { ...spec, routes: [{ host: "site.test", allow: ["10.0.0.0/8"] }] };
    await cluster.cli(`workload apply --no-wait -f ${cluster.file(guarded)}`);
    await page.goto(`${root}apply?workload=site`);
    await page.locator("textarea").fill(JSON.stringify({ ...spec, routes: [{ host: "site.test" }] }));
    await press(page, "Plan");
    await press(page, "Apply");
    await shows(page, "#question", /would do harm.*site\.test/s);
    assert.doesNotMatch(await page.locator("body").innerText(), /--allow/);
    await inspect(page, "consent");
    await press(page, "Back");
    assert.match(await cluster.cli("workload show site -o json"), /10\.0\.0\.0/);
    await press(page, "Apply");
    await press(page, "Confirm");
    await page.waitForURL(/workloads\/site/);
    assert.doesNotMatch(await cluster.cli("workload show site -o json"), /10\.0\.0\.0/);
  });
  await step("an error leaves when the next action succeeds", async () => {
    await page.goto(`${root}apply?workload=site`);
    const json = { detail: "no quorum" };
    await page.route(/\/plan/, (route) => route.fulfill({ status: 503, json }), { times: 1 });
    await press(page, "Plan");
    await shows(page, "#toasts", "no quorum");
    await press(page, "Plan");
    await shows(page, "#plans", "Nothing would change");
    assert.equal(await page.locator("#toasts").innerText(), "");
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function lists(page, root) {
  await step("lists are sorted by name, and a route is found by its URL", async () => {
    await page.goto(`${root}workloads`);
    assert.deepEqual(await page.locator("td.name").allInnerTexts(), ["ant", "site", "zebra"]);
    await page.goto(`${root}routes`);
    const url = await page.locator("td.name").first().innerText();
    await page.goto(`${root}routes?${new URLSearchParams({ q: url })}`);
    assert.deepEqual(await page.locator("#all-routes td.name").allInnerTexts(), [url]);
  });
  await step("Older is offered only if a tenant has older records", async () => {
    await cluster.cli("tenant create acme");
    await cluster.cli(`secret set key --tenant acme --from-file ${cluster.file({ name: "key" })}`);
    await page.goto(`${root}audit?tenant=acme`);
    await shows(page, "#records", "secrets.set");
    assert.equal(await page.getByRole("link", { name: "Older" }).count(), 0);
  });
}

/** @param {string} root */
async function approvals(root) {
  await step("withdraw a request", async () => {
    await cluster.token("approver", "operator");
    const requester = await cluster.token("requester", "operator");
    await cluster.cli("approval policy set _ --require 1=1");
    const page = await signIn(`${root}workloads/ant`, requester);
    await press(page, "Delete");
    await press(page, "Confirm");
    await shows(page, "#toasts", "needs approval");
    await page.goto(`${root}approvals`);
    await follow(page, await page.locator("td.name").innerText());
    await inspect(page, "own-request");
    await press(page, "Withdraw");
    await press(page, "Confirm");
    await shows(page, "#heading .badge", "withdrawn");
  });
}

await run(async () => {
  const { page, root } = await open();
  for (const name of ["zebra", "ant"]) {
    await cluster.cli(`workload apply -f ${cluster.file({ name, task: TASK, update: { minHealthy: "0s" } })}`);
  }
  await doubleClicks(page, root);
  await windows(page, root);
  await consent(page, root);
  await lists(page, root);
  await approvals(root);
});
