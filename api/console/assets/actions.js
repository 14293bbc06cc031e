// Forms with `data-post`. Their `data-input` and their fields are sent as one JSON object.
// A form with `data-dry-run` changes nothing.

import { csrf, find, isProblem, refusal, toast } from "./page.js";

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
    field instanceof HTMLInputElement || field instanceof HTMLTextAreaElement ? [[field.name, fieldValue(field)]] : [],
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

/** @param {HTMLFormElement} form */
export async function submit(form) {
  // A live update can change the form while the question is open.
  const { post = "", then, into, ifMatch } = form.dataset;
  const isChange = post !== "sign-in" && !("dryRun" in form.dataset);
  const confirm = questionOf(form);
  const label = find(form, "button", HTMLButtonElement).textContent;
  const body = bodyOf(form);
  const { tenant } = JSON.parse(body);
  const scope = tenant && tenant !== "_" ? `Tenant ${tenant}: ` : "";
  if (sending.has(form) || (confirm && !(await confirmed(scope + confirm)))) return;
  const headers = new Headers({
    "content-type": "application/json",
    "idempotency-key": crypto.getRandomValues(new Uint32Array(4)).join("-"),
    "palisade-csrf": csrf,
    prefer: "respond-async",
  });
  if (ifMatch) headers.set("if-match", `"${ifMatch}"`);
  sending.add(form);
  form.ariaBusy = "true";
  try {
    let response = await fetch(post, { method: "POST", headers, body });
    // The server names the harm if the change lacks only the user's consent to it.
    const harm = response.headers.get("palisade-allow");
    if (harm) {
      if (!(await confirmed(`${scope}${label} is refused: ${await refusal(response)}. Allow ${harm}?`))) return;
      headers.set("palisade-allow", harm);
      headers.set("idempotency-key", `${headers.get("idempotency-key")}-allowed`);
      response = await fetch(post, { method: "POST", headers, body });
    }
    if (response.status === 401 && post !== "sign-in") {
      location.reload();
    } else if (response.status === 412) {
      toast("bad", `${label} failed: someone else changed this first. Nothing was changed; check it and try again.`);
    } else if (response.status >= 500 && !isProblem(response)) {
      reportSilence(label, isChange, await refusal(response));
    } else if (!response.ok) {
      toast("bad", `${label} failed: ${await refusal(response)}`);
    } else if (response.status === 202) {
      toast("warn", `${label} is waiting for approval.`);
    } else if (into) {
      find(document, `#${into}`, HTMLElement).innerHTML = await response.text();
    } else if (then) {
      location.assign(new URL(then, document.baseURI));
    } else {
      form.reset();
      // The last approval runs the request, which can fail although the approval was accepted.
      const approval = post === "call/approvals.approve" ? await response.json() : {};
      if (approval.state === "failed") toast("bad", `The approved request failed: ${approval.ended?.why}`);
      else toast("ok", `${label}: accepted.`);
    }
  } catch {
    reportSilence(label, isChange, "The server did not respond.");
  } finally {
    sending.delete(form);
    form.ariaBusy = null;
  }
}
