// Starts what a page needs. Scripts for logs, charts and the terminal are loaded only where they are used.

import { submit } from "./actions.js";
import { ignoreDoubleClicks } from "./clicks.js";
import { startEditor } from "./editor.js";
import { follow } from "./live.js";
import { toast } from "./page.js";

const widgets = {
  logs: () => import("./logs.js"),
  fragment: () => import("./fragment.js"),
  terminal: () => import("./terminal.js"),
};
const started = new WeakSet();

function startWidgets() {
  for (const [name, load] of Object.entries(widgets)) {
    for (const element of document.querySelectorAll(`[data-${name}]`)) {
      if (started.has(element) || !(element instanceof HTMLElement)) continue;
      started.add(element);
      load()
        .then((widget) => widget.start(element))
        .catch((error) => toast("bad", `Cannot show the ${name}: ${error.message}`));
    }
  }
}

/** Follows a link to a section that is on another tab of this page. */
function openTabOfAnchor() {
  const anchor = location.hash.slice(1);
  if (!anchor || document.getElementById(anchor)) return;

  const tab = document.querySelector(`a[data-anchors~="${CSS.escape(anchor)}"]:not([aria-current])`);
  if (tab instanceof HTMLAnchorElement) location.replace(tab.href + location.hash);
}

window.addEventListener("hashchange", openTabOfAnchor);

document.addEventListener("submit", (event) => {
  if (event.target instanceof HTMLFormElement && event.target.dataset.post) {
    event.preventDefault();
    submit(event.target);
  }
});

document.addEventListener("click", async ({ target }) => {
  if (!(target instanceof HTMLElement && target.matches("[data-copy]"))) return;
  try {
    await navigator.clipboard.writeText(target.previousElementSibling?.textContent ?? "");
    toast("ok", "Copied.");
  } catch {
    toast("warn", "The browser does not allow copying. Select the command instead.");
  }
});

document.addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof Element && event.target.matches("input, textarea");
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && !isTyping && search instanceof HTMLInputElement) {
    event.preventDefault();
    search.focus();
  }
});

ignoreDoubleClicks();
openTabOfAnchor();
startEditor();
startWidgets();
if (document.getElementById("main")) follow(startWidgets);
