// Keeps a page current. The server sends its new content, which is merged in so that focus, scroll and typing survive.

import { find, shown, sleep } from "./page.js";
import { fetchStream } from "./stream.js";

/** The server sends something about every second. */
const SILENCE_MS = 8000;
const RETRY_MS = 500;

/**
 * What makes two nodes the same one. A form for another record is another form, so that neither a click that has begun
 * nor typed text passes to it.
 * @param {Node} node
 */
function keyOf(node) {
  if (!(node instanceof HTMLElement)) return "";
  const { post = "", input = "" } = node.dataset;
  return node.id || post + input;
}

/**
 * Makes the children of `old` like those of `next`. Elements with `data-keep` belong to a script, and are left alone.
 * @param {Node} old
 * @param {Node} next
 */
export function merge(old, next) {
  let cursor = old.firstChild;
  for (const wanted of [...next.childNodes]) {
    const key = keyOf(wanted);
    let match = cursor;
    while (key && match && keyOf(match) !== key) match = match.nextSibling;
    if (!match || match.nodeName !== wanted.nodeName || keyOf(match) !== key) {
      old.insertBefore(wanted, cursor);
      continue;
    }
    while (cursor && cursor !== match) cursor = remove(cursor);
    cursor = match.nextSibling;
    update(match, wanted);
  }
  while (cursor) cursor = remove(cursor);
}

/**
 * Removes a node, and returns the next.
 * @param {ChildNode} node
 */
function remove(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

/**
 * @param {Node} old
 * @param {Node} next
 */
function update(old, next) {
  if (!(old instanceof Element && next instanceof Element)) {
    if (old.nodeValue !== next.nodeValue) old.nodeValue = next.nodeValue;
    return;
  }
  if (old.hasAttribute("data-keep") || old.isEqualNode(next)) return;
  for (const name of old.getAttributeNames()) {
    if (!next.hasAttribute(name) && name !== "open" && name !== "aria-busy") old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  merge(old, next);
}

/**
 * The page's server-sent events, until the stream ends for any reason.
 * @param {AbortSignal} signal
 */
async function* events(signal) {
  try {
    const response = await fetchStream(location.href, { signal, headers: { accept: "text/event-stream" } });
    if (!response.ok || !response.body) return;
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      const blocks = (rest + chunk.value).split("\n\n");
      rest = blocks.pop() ?? "";
      for (const block of blocks) {
        const [, name, data] = block.match(/^event: (\S+)\ndata: ?(.*)$/s) ?? [];
        yield { name, data };
      }
    }
  } catch {
    // `follow` says that the page is disconnected, and tries again.
  }
}

/**
 * Listens until the stream fails or is silent, or the tab is hidden.
 * @param {(html?: string) => void} heard
 */
async function listen(heard) {
  const stop = new AbortController();
  const end = () => stop.abort();
  let silence = setTimeout(end, SILENCE_MS);
  document.addEventListener("visibilitychange", end, { signal: stop.signal });

  for await (const { name, data } of events(stop.signal)) {
    clearTimeout(silence);
    silence = setTimeout(end, SILENCE_MS);
    if (name === "signed-out") location.reload();
    else heard(data ? JSON.parse(data) : undefined);
  }
  clearTimeout(silence);
  end();
}

/** @param {() => void} changed Called after each update. */
export async function follow(changed) {
  const main = find(document, "#main", HTMLElement);
  const offline = find(document, "#offline", HTMLElement);
  let heardAt = new Date();
  for (let failures = 0; ; failures++) {
    await shown();
    await listen((html) => {
      failures = 0;
      heardAt = new Date();
      offline.textContent = "";
      if (html === undefined) return;
      merge(main, Object.assign(document.createElement("template"), { innerHTML: html }).content);
      changed();
    });
    if (failures > 0) {
      offline.textContent = `Disconnected. This page is from ${heardAt.toLocaleTimeString()}. Reconnecting…`;
    }
    await sleep(Math.min(failures, 6) * RETRY_MS + 100);
  }
}
