// What the pages say about replicas, nodes, drains, jobs and the queue.

import assert from "node:assert/strict";
import { cluster, inspect, open, run, signIn } from "./harness.js";
import { follow, press, shows, step } from "./steps.js";
import { behindPrefix } from "./support.js";

/** @typedef {import("playwright-core").Page} Page */

const SLEEP = { command: ["sleep", "600"] };

/**
 * Submits a pipeline, and returns the ID of its job.
 * @param {{name: string} & Record<string, unknown>} pipeline
 * @param {string} [flags]
 */
async function submit(pipeline, flags = "") {
  return JSON.parse(await cluster.cli(`job submit --no-wait -o json -f ${cluster.file(pipeline)}${flags}`)).id;
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function drains(page, root) {
  await step("a cordoned node does not show a drain from before it was uncordoned", async () => {
    await cluster.cli("node drain node-2");
    await page.goto(`${root}nodes/node-2`);
    await shows(page, "#drain", /no instance is left/i);
    await cluster.cli("node uncordon node-2");
    await cluster.cli("node set node-2 --label disk=ssd");
    const tied = { name: "tied", task: SLEEP, placement: { labels: { disk: "ssd" } }, update: { minHealthy: "0s" } };
    await cluster.cli(`workload apply -f ${cluster.file(tied)}`);
    await cluster.cli("node cordon node-2");
    await page.reload();
    await shows(page, "#heading .badge", "cordoned");
    assert.equal(await page.locator("#drain").count(), 0);
  });
  await step("a stuck drain gives its reason, also after it has failed", async () => {
    await cluster.cli("node drain node-2 --no-wait");
    await shows(page, "#drain", "fits on no node");
    assert.match(await page.locator("#drain").innerText(), /tied-1: .*fits on no node/);
    await inspect(page, "stuck-drain");
    await cluster.cli("node uncordon node-2");
    await assert.rejects(cluster.cli("node drain node-2 --deadline 1s"));
    await shows(page, "#drain", /incomplete.*the deadline has passed/);
    assert.match(await cluster.cli("node ls"), /node-2 .*failed: the deadline has passed/);
    await cluster.cli("node uncordon node-2");
  });
}

/**
 * @param {Page} page
 * @param {string} root
 */
async function jobs(page, root) {
  await step("run a schedule now", async () => {
    const steps = [{ name: "greet", task: { command: ["echo", "hello"] } }];
    await cluster.cli(`job submit -f ${cluster.file({ name: "yearly", schedule: { cron: "0 0 1 1 *" }, steps })}`);
    await page.goto(`${root}schedules`);
    await inspect(page, "schedules");
    await press(page, "Run now");
    await press(page, "Confirm");
    await shows(page, "#heading .badge", "done");
    await shows(page, "[role=log]", "hello");
  });
  await step("a job that has been rerun leads to its rerun, and repeats nothing", async () => {
    const steps = [{ name: "load", task: { command: ["test", "-e", `${cluster.directory}/fixed.json`] } }];
    const first = await submit({ name: "etl", steps });
    await page.goto(`${root}jobs/${first}`);
    await shows(page, "#heading .badge", "failed");
    cluster.file({ name: "fixed" });
    await cluster.cli(`job rerun ${first}`);
    await assert.rejects(cluster.cli(`job rerun ${first}`), /was continued by job \S+, which succeeded/);
    await shows(page, ".notice", "continued by a rerun");
    assert.equal(await page.getByRole("button", { name: "Rerun" }).count(), 0);
    await follow(page, "a rerun");
    await shows(page, "#heading .badge", "done");
  });
  await step("a search finds a job by the name that its row shows", async () => {
    await page.goto(`${root}jobs`);
    await page.getByRole("searchbox").fill("pipeline yearly");
    await page.keyboard.press("Enter");
    await page.waitForURL(/q=/);
    assert.deepEqual(await page.locator("#recent-jobs td.name").allInnerTexts(), ["pipeline yearly"]);
  });
  await step("a sweep shows its progress, and the queue each tenant's share", async () => {
    await cluster.cli("tenant create research --weight 3");
    const task = { command: ["sh", "-c", '[ "$PALISADE_TASK_INDEX" -lt 2 ] || sleep 600'] };
    const steps = [{ name: "frame", count: 8, task, resources: { cpumem: { "cpu-request": 1 } } }];
    const id = await submit({ name: "render", steps }, " --tenant research");
    await page.goto(`${root}jobs/${id}`);
    await shows(page, "#sweep-frame", /Finished25%.*2 \/ 8/);
    await inspect(page, "sweep");
    await follow(page, "Jobs");
    await shows(page, "#queue-of-pool-default tr", /research\s*100%\s*3/);
    await shows(page, "#queue-of-pool-default tr", /Tasks of a job.*research/);
    await inspect(page, "queue");
    await cluster.cli(`job cancel ${id} --no-wait`);
  });
}

async function replicas() {
  await step("a follower shows a dead replica as unreachable", async () => {
    /** @type {{id: number, leader: boolean, apiAddr: string}[]} */
    const members = JSON.parse(await cluster.cli("cluster status -o json")).members;
    const [follower, other] = members.filter((member) => !member.leader);
    const ca = JSON.parse(await cluster.cli("cluster trust -o json")).caPem;
    // This proxy passes no WebSocket, so the page also has to fall back to a plain stream.
    const root = await behindPrefix(`https://${follower.apiAddr}/ui/`, ca);
    const page = await signIn(`${root}cluster`, await cluster.token("admin", "cluster-admin"));
    /** @param {string} health */
    const showsOther = (health) => shows(page, "#replicas tr", new RegExp(`^${other.id}follower${health}`));
    await showsOther("responding");

    /** @type {{name: string, pid: number}[]} */
    const parts = JSON.parse(await cluster.cli("dev status -o json")).parts;
    const pid = parts.find((part) => part.name === `replica-${other.id}`)?.pid;
    assert(pid);
    process.kill(pid, "SIGSTOP");
    try {
      await showsOther("unreachable");
      await inspect(page, "dead-replica");
    } finally {
      process.kill(pid, "SIGCONT");
    }
    await showsOther("responding");
  });
}

await run(async () => {
  const { page, root } = await open();
  await drains(page, root);
  await jobs(page, root);
  await replicas();
});
