// What each file of browser tests runs in: its own `palisade dev`, and a browser.
// Usage of such a file: node browser/NAME.test.js PALISADE [SCREENSHOT_DIRECTORY]

import axe from "axe-core";
import { press } from "./steps.js";
import { Cluster, launch } from "./support.js";

/** @typedef {import("playwright-core").Page} Page */

const [binary, screenshots] = process.argv.slice(2);
const browser = await launch();
export const cluster = new Cluster(binary);
/** @type {string[]} */
const complaints = [];

/** A page of a browser without cookies. Script errors and violations of the content security policy fail the test. */
export async function newPage() {
  // The certificate of nginx is self-signed.
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, ignoreHTTPSErrors: true });
  const page = await context.newPage();
  context.setDefaultTimeout(45000);
  page.on("pageerror", (error) => complaints.push(`${page.url()}: ${error}`));
  page.on("dialog", (dialog) => complaints.push(`${page.url()}: alert ${dialog.message()}`));
  page.on("console", (line) => line.text().includes("Content Security Policy") && complaints.push(line.text()));
  return page;
}

/**
 * Runs axe on a page, wide and light and then narrow and dark, and checks that it does not scroll sideways.
 * @param {Page} page
 * @param {string} name
 */
export async function inspect(page, name) {
  await page.evaluate(axe.source);
  const checked = ["dark 360", "light 1280"];
  for (const variant of screenshots ? ["light 360", "dark 1280", ...checked] : checked) {
    const [scheme, width] = variant.split(" ");
    await page.emulateMedia({ colorScheme: scheme === "dark" ? "dark" : "light" });
    await page.setViewportSize({ width: Number(width), height: 800 });
    if (screenshots) await page.screenshot({ path: `${screenshots}/${name}-${scheme}-${width}.png`, fullPage: true });
    if (!checked.includes(variant)) continue;
    /** @type {axe.AxeResults["violations"]} */
    const violations = await page.evaluate("axe.run({ resultTypes: ['violations'] }).then((it) => it.violations)");
    complaints.push(...violations.map(({ id, nodes }) => `${name}, ${variant}: ${id}: ${nodes[0].html}`));
    if (await page.evaluate(() => document.documentElement.scrollWidth > innerWidth)) {
      complaints.push(`${name}, ${variant}: wider than the window`);
    }
  }
}

/**
 * @param {string} url
 * @param {string} token
 */
export async function signIn(url, token) {
  const page = await newPage();
  await page.goto(url);
  await page.getByLabel("API token").fill(token);
  await press(page, "Sign in");
  await page.waitForURL(url);
  return page;
}

/** Starts the cluster, and signs a browser in with the link of `palisade ui`. */
export async function open() {
  const dev = JSON.parse(await cluster.cli("dev --detach -o json"));
  const page = await newPage();
  const link = await cluster.link();
  await page.goto(link);
  return { dev, page, root: new URL("./", link).href };
}

/**
 * Runs a file's tests, stops the cluster and exits.
 * @param {() => Promise<void>} main
 */
export async function run(main) {
  for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1));
  process.once("exit", () => cluster.stop());
  try {
    await main();
  } catch (error) {
    for (const page of browser.contexts().flatMap((context) => context.pages())) {
      console.error(`--- ${page.url()}\n${await page.locator("body").innerText()}`);
    }
    complaints.push(String(error instanceof Error ? error.stack : error));
  }
  await browser.close();
  for (const complaint of complaints) console.error(`FAILED ${complaint}`);
  process.exit(complaints.length ? 1 : 0);
}
