// Backups and standbys in their good states, and a restore from a backup. Needs root, btrfs-progs and restic.

import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { cluster, inspect, open, run } from "./harness.js";
import { follow, press, shows, step } from "./steps.js";

const SERVICE = {
  name: "db",
  task: { command: ["sleep", "600"], mounts: [{ volume: "data", path: "data" }] },
  update: { minHealthy: "0s" },
  stopGrace: "1s",
};

await run(async () => {
  const { page, root } = await open();
  mkdirSync(`${cluster.directory}/backups`);
  await cluster.cli(`cluster backups set ${cluster.directory}/backups`);
  await cluster.cli(`up --app wiki -f ${cluster.file(SERVICE)}`);
  await cluster.cli(`up --app shop -f ${cluster.file({ ...SERVICE, failover: { size: "256MiB" } })}`);
  await cluster.cli("exec --app wiki db -- touch data/early");
  await cluster.cli("cluster backups now");

  await step("the tiles show a tested backup and a standby that is ready", async () => {
    await page.goto(`${root}apps/shop`);
    await shows(page, "#summary", "BackupNot tested");
    await cluster.cli("app verify shop --permit network,ports");
    await shows(page, "#summary .ok", "Tested");
    await shows(page, "#summary .ok", "Ready");
    await shows(page, "#summary", /Taken \w+ ago.*Last test \w+ ago.*node-\d in sync lag up to \d+ s/);
    await inspect(page, "app-protected");

    await page.goto(`${root}apps`);
    await shows(page, ".app", /^shop.*Last backup\w+ agoStandbynode-\d in sync/);
    await shows(page, ".app", /^wiki.*Last backup\w+ agoStandbynone/);
    await inspect(page, "apps-protected");
  });
  await step("restore a volume from its backup", async () => {
    await cluster.cli("exec --app wiki db -- mv data/early data/late");
    await page.goto(`${root}volumes`);
    await follow(page, "wiki-db-1.data");
    await page.locator("#backups").getByRole("button", { name: "Restore" }).first().click();
    await press(page, "Confirm");
    await shows(page, "main", "wiki-db-1.data~old-");
    await page.goto(`${root}volumes/wiki-db-1.data`);
    await page.locator("#details dt", { hasText: "Job" }).waitFor({ state: "detached" });
    await page.goto(`${root}apps/wiki`);
    await shows(page, "#summary", "ServingYes");
    assert.equal(await cluster.cli("exec --app wiki db -- ls data/"), "early\n");
  });
});
