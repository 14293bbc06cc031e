// What the other scripts share.

const REFUSAL_CHARACTERS_MAX = 2000;
/** How long a message stays, unless the user is reading it. */
const TOAST_MS = { ok: 4000, warn: 30000, bad: 30000 };

/**
 * The element that a page is known to have.
 * @template {Element} T
 * @param {ParentNode} parent
 * @param {string} selector
 * @param {new () => T} type
 * @returns {T}
 */
export function find(parent, selector, type) {
  const found = parent.querySelector(selector);
  if (!(found instanceof type)) throw new Error(`the page has no ${selector}`);
  return found;
}

/** The token that shows that a request comes from a page of this session. */
export const csrf = find(document, "meta[name=csrf]", HTMLMetaElement).content;

/** @param {number} milliseconds */
export function sleep(milliseconds) {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}

/** Waits until the tab is visible. A hidden tab asks for nothing. */
export async function shown() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/**
 * Replaces control characters with their pictures, and those that reorder text with U+FFFD.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(/[^\P{Cc}\n\t]|[\u202a-\u202e\u2066-\u2069]/gu, (character) => {
    const code = character.charCodeAt(0);
    return code < 32 ? String.fromCharCode(0x2400 + code) : "\ufffd";
  });
}

/**
 * A time in the reader's zone, with its day unless that is today.
 * @param {Date} time
 * @param {boolean} hasSeconds
 */
export function localTime(time, hasSeconds) {
  const clock = time.toTimeString().slice(0, hasSeconds ? 8 : 5);
  if (time.toDateString() === new Date().toDateString()) return clock;
  return `${time.toDateString().slice(4, 10)} ${clock}`;
}

/**
 * Whether a replica has written this failure, and not a proxy in front of it.
 * @param {Response} response
 */
export function isProblem(response) {
  return response.headers.get("content-type")?.includes("json") ?? false;
}

/**
 * Why a request failed: from its problem document, or from the plain text of a proxy.
 * @param {Response} response
 */
export async function refusal(response) {
  if (!isProblem(response)) {
    const isText = response.headers.get("content-type")?.startsWith("text/plain");
    const text = isText ? (await response.text()).trim().slice(0, REFUSAL_CHARACTERS_MAX) : "";
    return visible(text) || `The server responded with status ${response.status}.`;
  }
  const { detail, hint } = await response.json();
  // The hint of a 401 is for the CLI.
  return visible(hint && response.status !== 401 ? `${detail} (${hint})` : detail);
}

/**
 * The first line of a message, which unfolds to the others.
 * @param {string} message
 */
function unfolding(message) {
  const [first, ...rest] = message.split("\n");
  if (rest.length === 0) return Object.assign(document.createElement("div"), { textContent: first });

  const details = Object.assign(document.createElement("details"), { className: "message" });
  details.append(
    Object.assign(document.createElement("summary"), { textContent: first }),
    Object.assign(document.createElement("div"), { textContent: rest.join("\n") }),
  );
  return details;
}

/** Removes the message of the previous action. */
export function clearToast() {
  find(document, "#toasts", HTMLElement).replaceChildren();
}

/**
 * Shows a message for a while, because it says only what was true at that moment.
 * @param {"ok" | "warn" | "bad"} tone
 * @param {string} message
 */
export async function toast(tone, message) {
  const notice = Object.assign(document.createElement("div"), { className: `notice ${tone}` });
  const close = Object.assign(document.createElement("button"), { textContent: "Dismiss" });
  close.addEventListener("click", () => notice.remove());
  notice.append(unfolding(message), close);
  find(document, "#toasts", HTMLElement).replaceChildren(notice);

  do {
    await shown();
    await sleep(TOAST_MS[tone]);
  } while (notice.isConnected && (document.hidden || notice.matches(":hover, :focus-within")));
  notice.remove();
}
