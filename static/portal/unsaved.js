// Submitting one form of the settings page loads the page anew. This carries over what was entered in its other forms,
// and shows a reminder for each. Only edited fields are carried, so that a co-teacher's changes to the rest appear.
"use strict";

const STORED_AS = `unsaved ${location.pathname}`;
const reminders = [...document.querySelectorAll("[data-unsaved]")];

const isTick = (field) => field.type === "checkbox" || field.type === "radio";
const keyOf = (field) => isTick(field) ? `${field.name}=${field.value}` : field.name;
const fieldsOf = (reminder) => [...document.getElementById(reminder.dataset.unsaved).querySelectorAll("input, select")];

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
  const edited = reminders.flatMap(fieldsOf).filter((field) => field.form !== submitted && isEdited(field));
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
