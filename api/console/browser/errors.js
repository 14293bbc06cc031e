// What a page says when a proxy responds in place of the replica.

import assert from "node:assert/strict";
import { press, shows, step } from "./steps.js";

/**
 * @param {import("playwright-core").Page} page
 * @param {string} app The URL of an app that has a snapshot.
 */
export async function gatewayErrors(page, app) {
  /** @type {(status: number, contentType: string, body: string) => Promise<unknown>} */
  const failNextCall = (status, contentType, body) =>
    page.route(/restart-app|restore-plan/, (route) => route.fulfill({ status, contentType, body }), { times: 1 });
  const silence = "No replica has responded.\nhttps://10.0.0.1:7401: <b>no response</b>";
  const toast = page.locator("#toasts");

  await step("a change without a response shows the proxy's text, and may have been applied", async () => {
    await page.goto(app);
    await failNextCall(502, "text/plain", silence);
    await press(page, "Restart");
    await press(page, "Confirm");
    await shows(page, "#toasts", "Restart");
    assert.match(await toast.innerText(), /may have been applied.*No replica has responded\./);
    assert.doesNotMatch(await toast.innerText(), /failed|10\.0\.0\.1/);
    await toast.locator("summary").click();
    assert.match(await toast.innerText(), /10\.0\.0\.1:7401: <b>no response<\/b>/);
  });
  await step("another proxy's error page is not shown, and a plan has applied nothing", async () => {
    await failNextCall(504, "text/html", "<h1>Gateway Time-out</h1>");
    await press(page, "Restart");
    await press(page, "Confirm");
    await shows(page, "#toasts", /may have been applied.*status 504/);

    await page.goto(`${app}/data`);
    await page.getByRole("link", { name: "Restore or clone" }).first().click();
    await failNextCall(502, "text/plain", silence);
    await press(page, "Show changes");
    await shows(page, "#toasts", "Show changes failed: No replica has responded.");
    await press(page, "Dismiss");
  });
}
