// What the steps of the browser test are made of.

/** @typedef {import("playwright-core").Page} Page */

/**
 * @param {string} name
 * @param {() => Promise<unknown>} run
 */
export async function step(name, run) {
  const started = Date.now();
  await run();
  console.log(`ok ${name} (${((Date.now() - started) / 1000).toFixed(1)} s)`);
}

/**
 * Waits until an element has this text.
 * @param {Page} page
 * @param {string} selector
 * @param {string | RegExp} hasText
 */
export function shows(page, selector, hasText) {
  return page.locator(selector, { hasText }).first().waitFor();
}

/**
 * @param {Page} page
 * @param {string} name
 */
export async function press(page, name) {
  // Two quick clicks without a move between them would be a double click.
  await page.mouse.move(0, 0);
  await page.getByRole("button", { name, exact: true }).click();
}

/**
 * @param {Page} page
 * @param {string} name
 */
export function follow(page, name) {
  return page.getByRole("link", { name, exact: true }).first().click();
}
