// Forms with `data-post`. Their `data-input` and their fields are sent as one JSON object.
// A form with `data-dry-run` changes nothing.

import { clearToast, csrf, find, isProblem, refusal, toast, visible } from "./page.js";

/** @typedef {{kind: string, message: string, hint: string, allowed: boolean}} Harm */

const sending = new WeakSet();

/** @param {string} question */
async function confirmed(question) {
  const dialog = find(document, "#confirm", HTMLDialogElement);
  find(dialog, "#question", HTMLElement).textContent = question;
  dialog.returnValue = "";
  dialog.showModal();
  await new Promise((resolve) => dialog.addEventListener("close", resolve, { once: true }));
  return dialog.returnValue === "yes";
}

/** @param {HTMLInputElement | HTMLTextAreaElement} field */
function fieldValue(field) {
  if (field instanceof HTMLInputElement && field.type === "checkbox") return field.checked;
  return field.type === "number" ? Number(field.value) : field.value;
}

/** @param {HTMLFormElement} form */
function bodyOf(form) {
  const fields = [...form.elements].flatMap((field) =>
    (field instanceof HTMLInputElement || field instanceof HTMLTextAreaElement) && field.name
      ? [[field.name, fieldValue(field)]]
      : [],
  );
  const input = form.dataset.input ?? "{}";
  // Without fields it is sent unparsed, which keeps large integers exact.
  return fields.length ? JSON.stringify({ ...JSON.parse(input), ...Object.fromEntries(fields) }) : input;
}

/**
 * What to ask first: the form's own question, or that of a number that is set to zero.
 * @param {HTMLFormElement} form
 */
function questionOf(form) {
  const count = form.querySelector("[data-confirm-zero]");
  const isZero = count instanceof HTMLInputElement && count.valueAsNumber === 0;
  return isZero ? count.dataset.confirmZero : form.dataset.confirm;
}

/**
 * Reports a request to which no replica has responded. One may have received it all the same.
 * @param {string | null} label
 * @param {boolean} isChange
 * @param {string} why
 */
function reportSilence(label, isChange, why) {
  if (isChange) toast("warn", `${label} may have been applied, so check before you try again. ${why}`);
  else toast("bad", `${label} failed: ${why}`);
}

/**
 * The harms for which a request was refused, except those that it has allowed.
 * @param {Response} response
 * @param {string[]} allowed
 */
async function refusedHarms(response, allowed) {
  if (response.ok || !isProblem(response)) return [];
  /** @type {{harms?: Harm[]}} */
  const { harms = [] } = await response.clone().json();
  return harms.filter((harm) => !allowed.includes(harm.kind));
}

/**
 * Sends a form. Whenever it is refused for harms, asks the user and sends it again. Returns nothing if the user declines.
 * @param {{post: string, body: string, ifMatch?: string, allowed: string[]}} request
 * @param {string} subject What the question calls it.
 */
async function send({ post, body, ifMatch, allowed }, subject) {
  for (;;) {
    const headers = new Headers({
      "content-type": "application/json",
      "idempotency-key": crypto.getRandomValues(new Uint32Array(4)).join("-"),
      "palisade-csrf": csrf,
      prefer: "respond-async",
    });
    if (ifMatch) headers.set("if-match", `"${ifMatch}"`);
    if (allowed.length > 0) headers.set("palisade-allow", allowed.join(","));
    const response = await fetch(post, { method: "POST", headers, body });

    const harms = await refusedHarms(response, allowed);
    if (harms.length === 0) return response;
    const lines = harms.map(({ message, hint }) => `• ${message}${hint ? ` (${hint})` : ""}`);
    if (!(await confirmed(visible(`${subject} would do harm:\n${lines.join("\n")}\nDo it anyway?`)))) return undefined;
    allowed = [...new Set([...allowed, ...harms.map((harm) => harm.kind)])];
  }
}

/**
 * Reports a request that has failed, or that waits for approval.
 * @param {Response} response
 * @param {string | null} label
 * @param {boolean} isChange
 */
async function reportUnfinished(response, label, isChange) {
  if (response.status === 202) {
    toast("warn", `${label} needs approval. The request is listed under Approvals.`);
  } else if (response.status === 412) {
    toast("bad", `${label} failed: someone else changed this first. Nothing was changed; check it and try again.`);
  } else if (response.status >= 500 && !isProblem(response)) {
    reportSilence(label, isChange, await refusal(response));
  } else {
    toast("bad", `${label} failed: ${await refusal(response)}`);
  }
}

/**
 * Reports what a successful call has done. Returns whether that is what the user asked for.
 * @param {{change?: string, state?: string, ended?: {why: string}, warnings?: string[], harms?: Harm[]}} result
 * @param {string | null} label
 */
function reportResult({ change, state, ended, warnings = [], harms = [] }, label) {
  // The last approval runs the request, which can fail although the approval was accepted.
  if (state === "failed" && ended) {
    toast("bad", visible(`The approved request failed: ${ended.why}`));
    return false;
  }
  const notes = [...warnings, ...harms.filter((harm) => !harm.allowed).map((harm) => harm.message)];
  const outcome = change === "unchanged" ? "nothing has changed" : "accepted";
  const text = [`${label}: ${outcome}.`, ...notes].join(" ").replace(/(--to \d+ )?--allow /g, "the choice ");
  toast(change === "unchanged" || notes.length > 0 ? "warn" : "ok", visible(text));
  return true;
}

/**
 * Returns whether the form's request was carried out.
 * @param {HTMLFormElement} form
 */
export async function submit(form) {
  // A live update can change the form while the question is open.
  const { post = "", then, into, ifMatch } = form.dataset;
  const isDryRun = "dryRun" in form.dataset;
  const isChange = post !== "sign-in" && !isDryRun;
  const question = questionOf(form);
  const label = find(form, "button", HTMLButtonElement).textContent;
  const body = bodyOf(form);
  const allowed = [...form.querySelectorAll("[data-allow]:checked")].map((box) => box.getAttribute("data-allow") ?? "");
  const { tenant } = JSON.parse(body);
  const scope = tenant && tenant !== "_" ? `Tenant ${tenant}: ` : "";
  if (sending.has(form) || (question && !(await confirmed(scope + question)))) return false;

  clearToast();
  sending.add(form);
  form.ariaBusy = "true";
  try {
    const response = await send({ post, body, ifMatch, allowed }, scope + label);
    if (!response) return false;
    if (response.status === 401 && post !== "sign-in") {
      location.reload();
      return false;
    }
    if (!response.ok || response.status === 202) {
      await reportUnfinished(response, label, isChange);
      return false;
    }

    if (into) {
      const result = await response.text();
      // A plan is for the text that it was made from.
      if (isDryRun && bodyOf(form) !== body) return false;
      find(document, `#${into}`, HTMLElement).innerHTML = result;
      return true;
    }
    if (then) {
      const { id = "" } = then.includes("{id}") ? await response.json() : {};
      location.assign(new URL(then.replace("{id}", encodeURIComponent(id)), document.baseURI));
      return true;
    }
    form.reset();
    return reportResult(await response.json(), label);
  } catch {
    reportSilence(label, isChange, "The server did not respond.");
    return false;
  } finally {
    sending.delete(form);
    form.ariaBusy = null;
  }
}
