// Charts CPU and memory. The cluster keeps no history of usage, so a chart starts when its page is opened.

import { find, refusal, shown, sleep } from "./page.js";

const EVERY_MS = 2000;
const SAMPLES_MAX = 60;

/** @typedef {{id: string, error: string | null, usage: Record<string, number | null> | null}} Measured */

/**
 * @param {string} field
 * @param {number} value
 */
function format(field, value) {
  if (field === "cpuMilli") return `${(value / 1000).toFixed(2)} cores`;
  const power = Math.max(0, Math.min(4, Math.floor(Math.log2(value) / 10)));
  return `${(value / 1024 ** power).toFixed(1)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/**
 * @param {HTMLElement} figure
 * @param {number[]} samples
 * @param {Measured[]} records
 */
function draw(figure, samples, records) {
  const field = figure.dataset.field ?? "";
  const values = records.flatMap((record) => record.usage?.[field] ?? []);
  const now = values.reduce((sum, value) => sum + value, 0);
  find(figure, "strong", HTMLElement).textContent = values.length ? format(field, now) : "not measured";
  if (!values.length) return;
  samples.push(now);
  if (samples.length > SAMPLES_MAX) samples.shift();
  const peak = Math.max(...samples);
  const top = Math.max(peak * 1.2, 100);
  const drawn = samples.length > 1 ? samples : [now, now];
  const points = drawn.map((value, at) => `${(at / (drawn.length - 1)) * 120},${39 - (value / top) * 38}`).join(" ");
  find(figure, "span", HTMLElement).textContent = `peak ${format(field, peak)}`;
  find(figure, "polyline", SVGElement).setAttribute("points", points);
  find(figure, "polygon", SVGElement).setAttribute("points", `0,40 ${points} 120,40`);
}

/** @param {HTMLElement} element */
export async function start(element) {
  const { usage = "", list = "", id } = element.dataset;
  const note = find(element, ".footnote", HTMLElement);
  const charts = [...element.querySelectorAll("figure")].map((figure) => ({ figure, samples: [] }));
  while (element.isConnected) {
    await shown();
    try {
      const response = await fetch(usage);
      if (!response.ok || response.redirected) throw new Error(await refusal(response));
      /** @type {Measured[]} */
      const all = (await response.json())[list];
      const records = all.filter((record) => !id || record.id === id);
      for (const { figure, samples } of charts) draw(figure, samples, records);
      const failure = records.find((record) => record.error)?.error;
      note.textContent = failure ? `Incomplete: ${failure}` : "Since this page was opened, up to two minutes.";
    } catch (error) {
      note.textContent = `Cannot read the usage, retrying: ${error}`;
    }
    await sleep(EVERY_MS);
  }
}
