// Submitting or discarding one form of the settings page loads the page anew. This carries over what was entered in its
// other forms, and shows a reminder for each. A form is carried whole: its hidden fields say what it was filled from,
// which is how the server notices a co-teacher's changes. Leaving the page with unsaved entries makes the browser ask.
"use strict";

const STORED_AS = `unsaved ${location.pathname}`;
const CARRIED = "input:not([name=csrfmiddlewaretoken], [name=part]), select";
const reminders = [...document.querySelectorAll("[data-unsaved]")];
let mayLeave = false;

const isTick = (field) => field.type === "checkbox" || field.type === "radio";
const keyOf = (field) => isTick(field) ? `${field.name}=${field.value}` : field.name;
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
    for (const field of fields) field[isTick(field) ? "checked" : "value"] = edits[keyOf(field)];
    for (const field of fields) field.dispatchEvent(new Event("input", { bubbles: true }));
    reminder.hidden = !fields.some(isEdited);
  }
}

function carryAllBut(finished) {
  const edited = reminders.filter((reminder) => formOf(reminder) !== finished && isUnsaved(reminder)).flatMap(fieldsOf);
  const edits = Object.fromEntries(edited.map((field) => [keyOf(field), isTick(field) ? field.checked : field.value]));
  try {
    sessionStorage.setItem(STORED_AS, JSON.stringify(edits));
  } catch { /* a school's browser may block storage */ }
}

// Choosing a theme loads the page anew too.
for (const id of ["main", "theme-form"]) document.getElementById(id).addEventListener("submit", ({ target }) => carryAllBut(target));
document.getElementById("discard").addEventListener("click", (event) => {
  if (event.ctrlKey || event.metaKey || event.shiftKey) return; // The link opens in another tab.
  carryAllBut(event.target.closest("form"));
  mayLeave = true;
});
// This includes signing out, which must not wait for an answer.
addEventListener("submit", () => { mayLeave = true; });
// htmx reloads the page when the budget's preview finds that the teacher is signed out.
addEventListener("htmx:response:error", ({ detail: { ctx } }) => { mayLeave ||= Boolean(ctx.hx?.refresh); });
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
  if (stored) restore(JSON.parse(stored));
});
