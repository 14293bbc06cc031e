// Follows a log. Lines are only ever inserted as text.

import { find, refusal, shown, sleep, visible } from "./page.js";

const LINES_MAX = 5000;
const LINE_CHARACTERS_MAX = 10000;
const TAIL = 1000;
const RETRY_MS = 3000;

/** @param {HTMLElement} element */
export async function start(element) {
  const screen = find(element, "pre", HTMLElement);
  const search = find(element, "[type=search]", HTMLInputElement);
  const following = find(element, "[type=checkbox]", HTMLInputElement);
  const status = find(element, "[role=status]", HTMLElement);
  const hasTail = "tail" in element.dataset;
  /** The last line has no newline yet. */
  let lines = [""];
  let isDue = false;

  function draw() {
    isDue = false;
    const word = search.value.toLowerCase();
    const matching = word ? lines.filter((line) => line.toLowerCase().includes(word)) : lines;
    screen.textContent = visible(matching.join("\n"));
    status.textContent = word ? `${matching.length} matching of the last ${lines.length - 1} lines` : "";
    if (following.checked) screen.scrollTop = screen.scrollHeight;
  }

  /** @param {string} text */
  function add(text) {
    const added = (lines.pop() + text).split(/\r?\n/).map((line) => line.slice(0, LINE_CHARACTERS_MAX));
    lines = lines.concat(added).slice(-LINES_MAX);
    if (isDue || !following.checked) return;
    isDue = true;
    setTimeout(draw, 50);
  }

  /** @param {AbortSignal} signal */
  async function read(signal) {
    const response = await fetch(`${element.dataset.logs}&follow=true${hasTail ? `&tail=${TAIL}` : ""}`, { signal });
    if (!response.ok || response.redirected || !response.body) throw new Error(await refusal(response));
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    lines = [""];
    status.textContent = "";
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) add(chunk.value);
  }

  search.addEventListener("input", draw);
  following.addEventListener("change", draw);
  while (element.isConnected) {
    // A browser has only six HTTP/1.1 connections to a host, for all its tabs.
    const unwanted = new AbortController();
    const check = setInterval(() => (document.hidden || !element.isConnected) && unwanted.abort(), 1000);
    try {
      await read(unwanted.signal);
      if (!hasTail) return;
    } catch (error) {
      if (!unwanted.signal.aborted) status.textContent = `Cannot read the log, retrying: ${error}`;
    } finally {
      clearInterval(check);
    }
    await (document.hidden ? shown() : sleep(RETRY_MS));
  }
}
