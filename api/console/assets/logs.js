// Follows a log. A merged log is lines of JSON, which the nodes search; a job's log is plain text, which is searched here.
// Lines are only ever inserted as text.

import { coloured, plain } from "./ansi.js";
import { find, localTime, refusal, shown, sleep, visible } from "./page.js";
import { fetchStream } from "./stream.js";

const LINES_MAX = 5000;
const LINE_CHARACTERS_MAX = 10000;
const TAIL = 1000;
const INSTANCE_COLOURS = 8;
const RETRY_MS = 3000;
/** While a node's part is missing, the log is read again this often, which puts its lines in order once it is back. */
const MISSING_RETRY_MS = 15000;
const TYPING_MS = 300;

/**
 * @typedef {object} Entry
 * @property {string} kind
 * @property {string} text
 * @property {boolean} [partial] The line continues in the next entry of this instance and kind.
 * @property {string} [time]
 * @property {string} [instance]
 * @property {string} [instanceId]
 * @property {string} [node]
 * @property {number} [version]
 * @property {string} [app]
 * @property {number} [deploy]
 */

/**
 * @param {string} tag
 * @param {Partial<HTMLElement>} properties
 */
function create(tag, properties) {
  return Object.assign(document.createElement(tag), properties);
}

/** @param {Entry} entry */
function isOutput({ kind }) {
  return kind === "stdout" || kind === "stderr";
}

/**
 * What people call the version of an instance. In an app, that is its deploy.
 * @param {Entry} entry
 */
function versionOf({ app, deploy, version }) {
  if (deploy) return `deploy ${deploy}`;
  if (app) return "an earlier deploy";
  return version ? `version ${version}` : "an earlier version";
}

/** The lines that are shown, and those that wait for the next drawing. */
class Screen {
  /** @type {Map<Entry, HTMLElement>} */
  rows = new Map();
  /** @type {Set<Entry>} */
  changed = new Set();
  /** @type {Map<string, Entry>} Lines that are not complete, by instance and stream. */
  open = new Map();
  /** @type {Map<string, number>} */
  colours = new Map();
  /** @type {string[]} */
  missing = [];
  search = "";
  /** The rows are from an earlier request, and stay only until this one has lines. */
  isOld = false;
  isDue = false;

  /** @param {HTMLElement} element */
  constructor(element) {
    this.pre = find(element, "pre", HTMLElement);
    this.status = find(element, "[role=status]", HTMLElement);
    this.isMerged = "merged" in element.dataset;
  }

  /** @param {string} search */
  begin(search) {
    Object.assign(this, { search, missing: [], isOld: true });
    this.changed.clear();
    this.open.clear();
    this.report();
  }

  clear() {
    this.rows.clear();
    this.pre.replaceChildren();
  }

  /** @param {Entry} entry */
  add(entry) {
    if (entry.kind === "missing") this.missing.push(entry.text);
    if (entry.kind === "instance" || entry.kind === "done") return;
    if (this.search && (entry.kind === "started" || entry.kind === "ended")) return;
    const key = `${entry.instanceId} ${entry.kind}`;
    const line = this.open.get(key) ?? { ...entry, text: "" };
    line.text += entry.text;
    if (line.text.length > LINE_CHARACTERS_MAX) line.text = `${line.text.slice(0, LINE_CHARACTERS_MAX)}…`;
    if (entry.partial) this.open.set(key, line);
    else this.open.delete(key);
    if (this.isMerged || plain(line.text).toLowerCase().includes(this.search.toLowerCase())) this.changed.add(line);
    if (!this.isDue) setTimeout(() => this.draw(), 50);
    this.isDue = true;
  }

  draw() {
    const { pre, rows } = this;
    const isAtEnd = this.isOld || pre.scrollHeight - pre.scrollTop - pre.clientHeight < 30;
    if (this.isOld) this.clear();
    for (const line of [...this.changed].slice(-LINES_MAX)) {
      const row = rows.get(line) ?? pre.appendChild(create("div", {}));
      row.replaceChildren(...this.cells(line));
      rows.set(line, row);
    }
    for (const [line, row] of rows) {
      if (rows.size <= LINES_MAX) break;
      row.remove();
      rows.delete(line);
    }
    this.changed.clear();
    this.isOld = this.isDue = false;
    this.report();
    if (isAtEnd) pre.scrollTop = pre.scrollHeight;
  }

  /** @param {Entry} line */
  cells(line) {
    const { time, instance } = line;
    /** @type {(HTMLElement | string)[]} */
    const cells = [];
    if (time) cells.push(create("time", { textContent: localTime(new Date(time), true), title: time }), " ");
    if (instance) {
      const colour = this.colours.get(instance) ?? this.colours.size % INSTANCE_COLOURS;
      this.colours.set(instance, colour);
      const title = `On ${line.node}, ${versionOf(line)}, ${line.kind}`;
      cells.push(create("span", { textContent: instance, className: `i${colour}`, title }), " ");
    }
    if (isOutput(line)) return [...cells, ...coloured(line.text.replace(/\r$/, "") || " ")];
    const textContent = `— ${visible(line.text)}${line.kind === "started" ? `, ${versionOf(line)}` : ""}`;
    return [...cells, create("span", { textContent, className: line.kind === "missing" ? "missing" : "marker" })];
  }

  report() {
    const count = [...this.rows.keys()].filter(isOutput).length;
    const found = this.isMerged && count >= TAIL ? `The last ${count} matching lines.` : `${count} matching.`;
    const missing = this.missing.slice(0, 3).map((text) => `Incomplete: ${visible(text)}.`);
    this.status.textContent = [...(this.search ? [found] : []), ...missing].join(" ");
  }
}

/**
 * Reads a log to its end. Returns whether it is complete.
 * @param {string} url
 * @param {Screen} screen
 * @param {string} search
 * @param {AbortSignal} signal
 */
async function read(url, screen, search, signal) {
  const response = await fetchStream(url, { signal });
  if (!response.ok || response.redirected || !response.body) throw new Error(await refusal(response));
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  screen.begin(search);
  let rest = "";
  let isComplete = !screen.isMerged;
  for (let chunk = await reader.read(); !chunk.done && !signal.aborted; chunk = await reader.read()) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop() ?? "";
    for (const text of lines) {
      /** @type {Entry} */
      const entry = screen.isMerged ? JSON.parse(text) : { kind: "stdout", text };
      isComplete ||= entry.kind === "done";
      screen.add(entry);
    }
    if (screen.isMerged || !rest) continue;
    screen.add({ kind: "stdout", text: rest, partial: true });
    rest = "";
  }
  return isComplete;
}

/** @param {HTMLElement} element */
export async function start(element) {
  const screen = new Screen(element);
  const search = find(element, "[type=search]", HTMLInputElement);
  const following = find(element, "[type=checkbox]", HTMLInputElement);
  const download = find(element, "[download]", HTMLAnchorElement);
  const period = element.querySelector("select");
  const file = download.href;
  let unwanted = new AbortController();

  /** The parameters that select lines of a merged log. */
  function selection() {
    const literal = search.value.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&");
    const all = { grep: literal && `(?i)${literal}`, since: period?.value ?? "" };
    const given = Object.entries(all).filter(([, value]) => value && screen.isMerged);
    return given.map(([name, value]) => `&${name}=${encodeURIComponent(value)}`).join("");
  }

  /** @param {AbortSignal} signal Ends the reading for good. */
  async function keepReading(signal) {
    const url = `${element.dataset.logs}${selection()}&follow=${following.checked}${screen.isMerged ? `&tail=${TAIL}` : ""}`;
    const word = search.value;
    while (element.isConnected && !signal.aborted) {
      // A hidden tab asks for nothing.
      const pause = new AbortController();
      const began = Date.now();
      const check = setInterval(() => {
        const isIncomplete = screen.missing.length > 0 && Date.now() - began > MISSING_RETRY_MS;
        if (document.hidden || !element.isConnected || isIncomplete) pause.abort();
      }, 1000);
      const either = AbortSignal.any([signal, pause.signal]);
      try {
        if (await read(url, screen, word, either)) return;
        throw new Error("the response ended early");
      } catch (error) {
        if (!either.aborted) screen.status.textContent = `Cannot read the log, retrying: ${error}`;
      } finally {
        clearInterval(check);
      }
      await (either.aborted ? shown() : sleep(RETRY_MS));
    }
  }

  function restart() {
    unwanted.abort();
    unwanted = new AbortController();
    download.href = file + selection();
    screen.changed.clear();
    screen.clear();
    screen.status.textContent = "Loading…";
    keepReading(unwanted.signal);
  }

  let typing = setTimeout(restart);
  search.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(restart, TYPING_MS);
  });
  period?.addEventListener("change", restart);
  following.addEventListener("change", () => (following.checked ? restart() : unwanted.abort()));
}
