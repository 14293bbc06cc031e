// Long responses. Without HTTP/2, a browser has six connections to a host for all its windows, and further requests wait.
// WebSockets do not count, so streams use them, and changes always find a connection.

import { csrf } from "./page.js";

const PROTOCOL = "palisade.stream.v1";
const NORMAL_CLOSURE = 1000;
/** A proxy that does not know WebSockets may never respond. */
const HANDSHAKE_MS = 4000;

/**
 * @param {string} url
 * @param {AbortSignal} signal
 * @returns {Promise<Response>}
 */
function overSocket(url, signal) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const address = new URL(url, document.baseURI);
    address.protocol = address.protocol.replace("http", "ws");
    address.hash = "";
    const socket = new WebSocket(address, [PROTOCOL, `csrf.${csrf}`]);
    socket.binaryType = "arraybuffer";

    const body = new ReadableStream({
      start(controller) {
        /** @param {unknown} error */
        const fail = (error) => {
          reject(error);
          controller.error(error);
          socket.close();
        };
        /** @param {CloseEvent} event */
        const end = ({ code }) => {
          if (code === NORMAL_CLOSURE) controller.close();
          else fail(new Error("the connection was lost"));
        };
        socket.addEventListener("message", ({ data }) => controller.enqueue(new Uint8Array(data)), { signal });
        socket.addEventListener("close", end, { signal });
        signal.addEventListener("abort", () => fail(signal.reason));
      },
    });
    const giveUp = setTimeout(() => socket.close(), HANDSHAKE_MS);
    socket.addEventListener("open", () => {
      clearTimeout(giveUp);
      resolve(new Response(body));
    });
  });
}

/**
 * Like `fetch`. A script cannot read why a WebSocket was refused, so a plain request then follows.
 * @param {string} url
 * @param {{signal: AbortSignal, headers?: HeadersInit}} options
 */
export function fetchStream(url, options) {
  return overSocket(url, options.signal).catch(() => fetch(url, options));
}
