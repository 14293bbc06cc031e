// A Compose app on a private Docker engine, which has no network. Needs root, dockerd and a static busybox.

import assert from "node:assert/strict";
import { execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdirSync, mkdtempSync, rmSync, symlinkSync } from "node:fs";
import { tmpdir } from "node:os";
import { setTimeout as pause } from "node:timers/promises";
import { cluster, inspect, open, run } from "./harness.js";
import { follow, press, shows, step } from "./steps.js";

const START_LIMIT_MS = 45000;
/** It neither reads nor writes the files of the machine's own engine. */
const PRIVATE = 'for path in /run /etc/docker /opt; do [ ! -d $path ] || mount -t tmpfs none $path; done; exec "$@"';
const COMPOSE = `services:
  box:
    image: box:1
    command: [sleep, "600"]
    environment: {WORD: "\${WORD:-none}"}
    stop_grace_period: 1s
`;

const directory = mkdtempSync(`${tmpdir()}/palisade-engine-`);
const host = `unix://${directory}/socket`;

/** @param {string[]} words */
function docker(...words) {
  return spawnSync("docker", ["--host", host, ...words], { encoding: "utf8" });
}

async function importImage() {
  const deadline = Date.now() + START_LIMIT_MS;
  while (docker("version").status !== 0) {
    assert(Date.now() < deadline, "the engine has not started");
    await pause(200);
  }

  mkdirSync(`${directory}/image/bin`, { recursive: true });
  const busybox = execFileSync("sh", ["-c", "command -v busybox"], { encoding: "utf8" }).trim();
  copyFileSync(busybox, `${directory}/image/bin/busybox`);
  for (const program of ["sh", "sleep", "ls", "stty"]) symlinkSync("busybox", `${directory}/image/bin/${program}`);
  execFileSync("tar", ["-C", `${directory}/image`, "-cf", `${directory}/box.tar`, "."]);
  const imported = docker("import", "--change", "ENV PATH=/bin", `${directory}/box.tar`, "box:1");
  assert.equal(imported.status, 0, imported.stderr);
}

async function useApp() {
  cluster.env.PALISADE_DOCKER_SOCKET = `${directory}/socket`;
  const { page, root } = await open();

  await step("deploy a Compose file, and set a variable that its service gets", async () => {
    await page.goto(`${root}up`);
    await page.locator("#app").fill("tools");
    await page.locator("#text").fill(COMPOSE);
    await press(page, "Show changes");
    await press(page, "Deploy");
    await shows(page, "#heading .badge", "running");
    await follow(page, "Variables");
    await page.locator("#values").fill("WORD=a$$b");
    await press(page, "Set variables");
    await shows(page, "#variables-form", "Submitted deploy 2, for box.");
    await page.goto(`${root}apps/tools`);
    await shows(page, "#summary", /ServingYes.*RunningDeploy 2/);
  });
  await step("use a container's terminal", async () => {
    await page
      .locator("#instances tr", { hasText: /healthy.*deploy 2/ })
      .getByRole("link")
      .first()
      .click();
    await follow(page, "Terminal");
    await press(page, "Connect");
    await shows(page, "#shell [role=status]", /^Connected/);
    await page.keyboard.type('echo "<$WORD>" $(ls /bin) $(stty size)\n');
    await shows(page, ".xterm-rows", /<a\$\$b> busybox ls sh sleep stty [1-9]\d* [1-9]\d*/);
    await inspect(page, "container-terminal");
    await page.keyboard.type("exit 3\n");
    await shows(page, "#shell [role=status]", "Exited with code 3.");
  });
}

await run(async () => {
  const flags = ["--data-root", `${directory}/data`, "--exec-root", "/run/engine", "--pidfile", "/run/engine.pid"];
  const command = ["--net", "--mount", "sh", "-ec", PRIVATE, "-", "dockerd", "--host", host, ...flags];
  const engine = spawn("unshare", command, { stdio: "ignore" });
  const ended = once(engine, "exit");
  process.once("exit", () => engine.kill());
  try {
    await importImage();
    await useApp();
  } finally {
    // The engine stops its containers.
    engine.kill();
    await ended;
    rmSync(directory, { recursive: true, force: true });
  }
});
