// The editors of apps and workloads: a draft that outlasts a sign-in, and applying several specs.

import { submit } from "./actions.js";
import { toast } from "./page.js";

/** A text can hold passwords, so it is kept in this tab only, and only until the next page after the sign-in. */
const DRAFT = "draft";

/**
 * @typedef {object} Draft
 * @property {string} editor What its editor edits.
 * @property {string[]} values
 * @property {boolean} isInterrupted The sign-in page has come after it.
 */

/** @param {HTMLFormElement} form */
function fieldsOf(form) {
  return [...form.elements].filter(
    (field) => field instanceof HTMLInputElement || field instanceof HTMLTextAreaElement,
  );
}

/** Returns the stored draft if a sign-in has interrupted it, and forgets it. */
function takeDraft() {
  /** @type {Draft | null} */
  const draft = JSON.parse(sessionStorage.getItem(DRAFT) ?? "null");
  const isSigningIn = !document.getElementById("main");
  if (draft && isSigningIn) sessionStorage.setItem(DRAFT, JSON.stringify({ ...draft, isInterrupted: true }));
  else sessionStorage.removeItem(DRAFT);
  return draft?.isInterrupted ? draft : null;
}

/**
 * @param {HTMLFormElement} form
 * @param {Draft | null} draft
 */
function keepDraft(form, draft) {
  const editor = form.dataset.draft ?? "";
  const fields = fieldsOf(form);
  // The text that the editor began with returns too, so that a change in the meantime is still a conflict.
  if (draft?.editor === editor && draft.values.length === fields.length) {
    for (const [position, field] of fields.entries()) field.value = draft.values[position];
    toast("ok", "Your draft is restored.");
  }

  let isSigningOut = false;
  document.querySelector("form[data-post=sign-out]")?.addEventListener("submit", () => {
    isSigningOut = true;
  });
  window.addEventListener("pagehide", () => {
    if (isSigningOut || fields.every((field) => field.value === field.defaultValue)) return;
    const values = fields.map((field) => field.value);
    sessionStorage.setItem(DRAFT, JSON.stringify({ editor, values, isInterrupted: false }));
  });
}

/**
 * Applies one of several specs. Returns whether it was applied.
 * @param {HTMLFormElement} form
 */
async function applyPart(form) {
  const isApplied = await submit(form);
  const badge = Object.assign(document.createElement("span"), { className: "badge ok", textContent: "applied" });
  if (isApplied) form.replaceWith(badge);
  return isApplied;
}

/**
 * Applies the specs that are left, up to the first that fails, and then leaves the page.
 * @param {HTMLButtonElement} button
 */
async function applyAll(button) {
  button.disabled = true;
  for (const form of document.querySelectorAll("[data-part] form")) {
    if (form instanceof HTMLFormElement && !(await applyPart(form))) {
      button.disabled = false;
      return;
    }
  }
  location.assign(new URL(button.dataset.applyAll ?? "", document.baseURI));
}

/** Every page calls it, because every page but the sign-in page ends a draft. */
export function startEditor() {
  const draft = takeDraft();
  const form = document.querySelector("form[data-draft]");
  const plans = document.getElementById("plans");
  if (!(form instanceof HTMLFormElement && plans)) return;

  keepDraft(form, draft);
  // A plan is for the name and the text that it was made from.
  form.addEventListener("input", () => plans.replaceChildren());
  plans.addEventListener("submit", (event) => {
    if (!(event.target instanceof HTMLFormElement && event.target.closest("[data-part]"))) return;
    event.preventDefault();
    event.stopPropagation();
    applyPart(event.target);
  });
  plans.addEventListener("click", ({ target }) => {
    if (target instanceof HTMLButtonElement && target.dataset.applyAll) applyAll(target);
  });
}
