// Submitting or discarding one form of the settings page loads the page anew. This carries over what was entered in its
// other forms, and shows a reminder for each. A form is carried whole: its hidden fields say what it was filled from,
// which is how the server notices a co-teacher's changes. Leaving the page with unsaved entries makes the browser ask.
"use strict";

const main = document.getElementById("main");
// Entries can outlast a login, and the next one may be somebody else's.
const STORED_AS = `unsaved ${main.dataset.user} ${location.pathname}`;
const CARRIED = "input:not([name=csrfmiddlewaretoken], [name=part]), select";
const reminders = [...document.querySelectorAll("[data-unsaved]")];
let mayLeave = false;

const isTick = (field) => field.type === "checkbox" || field.type === "radio";
const keyOf = (field) => isTick(field) ? `${field.name}=${field.value}` : field.name;
const stateOf = (field) => isTick(field) ? field.checked : field.value;
const formOf = (reminder) => document.getElementById(reminder.dataset.unsaved);
const fieldsOf = (reminder) => [...formOf(reminder).querySelectorAll(CARRIED)];
// Rules that the server refused come back with the entries as their defaults.
const isUnsaved = (reminder) => "refused" in reminder.dataset || fieldsOf(reminder).some(isEdited);

function isEdited(field) {
  if (field.options) return [...field.options].some((option) => option.defaultSelected && !option.selected);
  return isTick(field) ? field.checked !== field.defaultChecked : field.value !== field.defaultValue;
}

function restore(edits) {
  for (const reminder of reminders) {
    const fields = fieldsOf(reminder).filter((field) => keyOf(field) in edits);
    // Entries that are all stored by now must not bring back their outdated hidden fields.
    if (fields.every((field) => field.type === "hidden" || stateOf(field) === edits[keyOf(field)])) continue;
    for (const field of fields) field[isTick(field) ? "checked" : "value"] = edits[keyOf(field)];
    for (const field of fields) field.dispatchEvent(new Event("input", { bubbles: true }));
    reminder.hidden = !fields.some(isEdited);
  }
}

function editsIn(isWanted) {
  const edited = reminders.filter((reminder) => isWanted(formOf(reminder)) && isUnsaved(reminder)).flatMap(fieldsOf);
  return Object.fromEntries(edited.map((field) => [keyOf(field), stateOf(field)]));
}

// `sent` is needed if the form is not taken in, for example because the login has expired.
function carryAllBut(finished, sent = {}) {
  try {
    sessionStorage.setItem(STORED_AS, JSON.stringify({ others: editsIn((form) => form !== finished), sent }));
  } catch { /* a school's browser may block storage */ }
}

// Choosing a theme loads the page anew too.
for (const part of [main, document.getElementById("theme-form")]) {
  part.addEventListener("submit", ({ target }) => carryAllBut(target, editsIn((form) => form === target)));
}
document.getElementById("discard").addEventListener("click", (event) => {
  if (event.ctrlKey || event.metaKey || event.shiftKey) return; // The link opens in another tab.
  carryAllBut(event.target.closest("form"));
  mayLeave = true;
});
// This includes signing out, which must not wait for an answer.
addEventListener("submit", () => { mayLeave = true; });
// htmx reloads the page when the budget's preview finds that the teacher is signed out.
addEventListener("htmx:response:error", ({ detail: { ctx } }) => {
  if (!ctx.hx?.refresh) return;
  carryAllBut(null);
  mayLeave = true;
});
addEventListener("beforeunload", (event) => {
  // safari.js hides the page before it reloads it.
  if (!mayLeave && !document.documentElement.hidden && reminders.some(isUnsaved)) event.preventDefault();
  mayLeave = false;
});

// Wait for the other scripts, which listen for the `input` events.
addEventListener("DOMContentLoaded", () => {
  let stored = null;
  try {
    stored = sessionStorage.getItem(STORED_AS);
    sessionStorage.removeItem(STORED_AS);
  } catch { /* as above */ }
  if (!stored) return;
  const { others, sent } = JSON.parse(stored);
  restore("answersForm" in main.dataset ? others : { ...others, ...sent });
});
