// Submitting one form of the settings page loads the page anew. This carries over what was entered in its other forms,
// and shows a reminder for each. A form is carried whole: its hidden fields say what it was filled from, which is how the
// server notices a co-teacher's changes.
"use strict";

const STORED_AS = `unsaved ${location.pathname}`;
const CARRIED = "input:not([name=csrfmiddlewaretoken], [name=part]), select";
const reminders = [...document.querySelectorAll("[data-unsaved]")];

const isTick = (field) => field.type === "checkbox" || field.type === "radio";
const keyOf = (field) => isTick(field) ? `${field.name}=${field.value}` : field.name;
const formOf = (reminder) => document.getElementById(reminder.dataset.unsaved);
const fieldsOf = (reminder) => [...formOf(reminder).querySelectorAll(CARRIED)];
// A form that the server refused comes back with the entries as its defaults.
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

document.getElementById("main").addEventListener("submit", ({ target: submitted }) => {
  const edited = reminders.filter((reminder) => formOf(reminder) !== submitted && isUnsaved(reminder)).flatMap(fieldsOf);
  const edits = Object.fromEntries(edited.map((field) => [keyOf(field), isTick(field) ? field.checked : field.value]));
  try {
    sessionStorage.setItem(STORED_AS, JSON.stringify(edits));
  } catch { /* a school's browser may block storage */ }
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
