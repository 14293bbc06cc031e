// A terminal in an instance, over the tunnel protocol.

import { csrf, find } from "./page.js";

const INPUT_CHANNEL = 0;

/**
 * Loads a vendored module, whose types come from its npm package.
 * @param {string} name
 */
function vendored(name) {
  return import(`./vendor/${name}.mjs`);
}

/** @param {HTMLElement} element */
export async function start(element) {
  /** @type {[typeof import("@xterm/xterm"), typeof import("@xterm/addon-fit")]} */
  const [{ Terminal }, { FitAddon }] = await Promise.all([vendored("xterm"), vendored("addon-fit")]);
  const form = find(element, "form", HTMLFormElement);
  const program = find(form, "input", HTMLInputElement);
  const button = find(form, "button", HTMLButtonElement);
  const status = find(form, "[role=status]", HTMLElement);
  const screen = find(element, ".screen", HTMLElement);
  const style = getComputedStyle(screen);
  const terminal = new Terminal({ fontFamily: style.fontFamily, fontSize: 13, theme: { background: "#0e1116" } });
  const fit = new FitAddon();
  /** @type {WebSocket | undefined} */
  let socket;

  /** @param {string | Uint8Array<ArrayBuffer>} message */
  const send = (message) => socket?.readyState === WebSocket.OPEN && socket.send(message);
  const size = () => ({ columns: terminal.cols, rows: terminal.rows });

  function connect() {
    const url = new URL(element.dataset.terminal ?? "", document.baseURI);
    url.protocol = url.protocol.replace("http", "ws");
    const command = program.value.trim().split(/\s+/);
    let outcome = "Cannot connect. Check that the instance is running.";
    socket = new WebSocket(url, ["palisade.tunnel.v1", `csrf.${csrf}`]);
    socket.binaryType = "arraybuffer";
    button.disabled = true;
    socket.addEventListener("open", () => {
      send(JSON.stringify({ type: "start", command, terminal: size(), term: "xterm-256color" }));
      outcome = "The connection was lost.";
      terminal.focus();
    });
    socket.addEventListener("message", ({ data }) => {
      if (typeof data !== "string") return terminal.write(new Uint8Array(data, 1));
      const message = JSON.parse(data);
      if (message.type === "ready") status.textContent = "Connected. Ctrl+Shift+M moves the focus out.";
      if (message.type === "exit") outcome = `Exited with code ${message.code}.`;
      if (message.type === "error") outcome = `Failed: ${message.detail}`;
    });
    socket.addEventListener("close", () => {
      status.textContent = outcome;
      button.disabled = false;
    });
  }

  terminal.loadAddon(fit);
  terminal.open(screen);
  terminal.onData((text) => send(new Uint8Array([INPUT_CHANNEL, ...new TextEncoder().encode(text)])));
  terminal.onResize(() => send(JSON.stringify({ type: "resize", ...size() })));
  terminal.attachCustomKeyEventHandler((event) => {
    const isLeaving = event.ctrlKey && event.shiftKey && event.code === "KeyM";
    if (isLeaving) program.focus();
    return !isLeaving;
  });
  new ResizeObserver(() => fit.fit()).observe(screen);
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    terminal.reset();
    connect();
  });
  button.disabled = false;
}
