// The seat map editor of the settings page, for pointer and keyboard. It only edits the inputs of the seat table, which
// are what the form submits. Without JavaScript, the teacher fills those in by hand.
"use strict";

const form = document.getElementById("seats-form");
const editor = document.getElementById("seat-editor");
const inputs = [...form.querySelectorAll("[data-seat]")];
const places = [...editor.querySelectorAll("[data-place]")];
const unseated = document.getElementById("unseated");
const status = document.getElementById("seat-status");
const unseatButton = document.getElementById("unseat");
const columns = Number(editor.querySelector("[data-columns]").dataset.columns);
let picked = null;

const seatOf = (input) => input.value.trim().toUpperCase();
const storedSeatOf = (input) => form.elements[input.name.replace("seat:", "was:")].value;
const isMoved = (input) => seatOf(input) !== storedSeatOf(input);
const isOnMap = (input) => places.some((button) => button.dataset.place === seatOf(input)) && inputAt(seatOf(input)) === input;

// Of two students with the same seat, the one who is stored there keeps it.
function inputAt(place) {
  const claims = inputs.filter((input) => seatOf(input) === place);
  return claims.find((input) => !isMoved(input)) ?? claims[0];
}

function setStatus(words, values = {}) {
  status.textContent = words.replace(/\{(\w+)\}/g, (_, name) => values[name] ?? "");
}

function renderSeat(button, input, place) {
  button.textContent = "";
  const label = document.createElement("span");
  label.textContent = input ? input.dataset.short : place;
  button.append(label);
  button.classList.toggle("seat-empty", !input);
  button.setAttribute("aria-pressed", String(Boolean(input) && input === picked));
  // The label begins with the visible text, so that it can be spoken to voice control (WCAG 2.5.3).
  button.setAttribute("aria-label", `${label.textContent}, ${input ? place : form.dataset.free}`);
  button.title = input?.dataset.name ?? "";
}

function show() {
  for (const button of places) renderSeat(button, inputAt(button.dataset.place), button.dataset.place);
  unseated.replaceChildren(...inputs.filter((input) => !isOnMap(input)).map((input) => {
    const item = document.createElement("li");
    const button = document.createElement("button");
    button.type = "button";
    button.className = "chip";
    button.draggable = true;
    button.dataset.pupil = input.name;
    button.textContent = input.dataset.short + (input.value ? ` (${input.value})` : "");
    button.setAttribute("aria-pressed", String(input === picked));
    item.append(button);
    return item;
  }));
  document.getElementById("off-map").hidden = unseated.children.length === 0;
  unseatButton.disabled = !picked?.value;
  const changed = inputs.filter(isMoved).length;
  const counter = document.getElementById("seat-changes");
  counter.textContent = changed ? `${counter.dataset.words} ${changed}` : "";
}

function pick(input) {
  picked = input;
  setStatus(form.dataset.picked, { name: input.dataset.name });
  show();
}

function movePickedTo(place) {
  const other = inputAt(place);
  const from = isOnMap(picked) ? picked.value : "";
  if (other && other !== picked) other.value = from;
  picked.value = place;
  const values = { name: picked.dataset.name, place, other: other?.dataset.name, other_place: from };
  const displaced = from ? form.dataset.swapped : form.dataset.replaced;
  setStatus(other && other !== picked ? displaced : form.dataset.moved, values);
  picked = null;
  show();
}

function unseat(input) {
  input.value = "";
  picked = null;
  setStatus(form.dataset.off, { name: input.dataset.name });
  show();
}

function press(button) {
  const place = button.dataset.place;
  const occupant = place ? inputAt(place) : inputs.find((input) => input.name === button.dataset.pupil);
  if (picked === null) {
    if (occupant) pick(occupant);
  } else if (picked === occupant) {
    cancelPick();
  } else if (place) {
    movePickedTo(place);
  } else {
    pick(occupant);
  }
}

function cancelPick() {
  picked = null;
  setStatus(form.dataset.dropped);
  show();
}

// `show` replaces the buttons of the students who are not on the map, which takes their focus away.
function refocus(button) {
  const key = button.dataset.place ?? button.dataset.pupil;
  const sameButton = [...editor.querySelectorAll("button:enabled")].find((one) => (one.dataset.place ?? one.dataset.pupil) === key);
  (sameButton ?? places.find((one) => one.tabIndex === 0)).focus();
}

function onKeyDown(event) {
  const steps = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns };
  const index = places.indexOf(event.target);
  if (event.key === "Escape" && picked) {
    cancelPick();
    refocus(event.target);
  } else if ((event.key === "Delete" || event.key === "Backspace") && index >= 0 && inputAt(places[index].dataset.place)) {
    unseat(inputAt(places[index].dataset.place));
  } else if (event.key in steps && index >= 0) {
    const next = places[index + steps[event.key]];
    if (!next) return;
    for (const button of places) button.tabIndex = -1;
    next.tabIndex = 0;
    next.focus();
  } else {
    return;
  }
  event.preventDefault();
}

editor.addEventListener("click", (event) => {
  const button = event.target.closest("button");
  if (!button) return;
  if (button === unseatButton) unseat(picked);
  else press(button);
  refocus(button);
});
editor.addEventListener("keydown", onKeyDown);
editor.addEventListener("dragstart", (event) => {
  const button = event.target.closest("button");
  const input = button?.dataset.place ? inputAt(button.dataset.place) : inputs.find((one) => one.name === button?.dataset.pupil);
  if (!input) {
    event.preventDefault();
    return;
  }
  picked = input;
  event.dataTransfer.setData("text/plain", input.dataset.name);
});
editor.addEventListener("dragover", (event) => {
  if (event.target.closest("[data-place]")) event.preventDefault();
});
editor.addEventListener("drop", (event) => {
  const button = event.target.closest("[data-place]");
  if (!button || !picked) return;
  event.preventDefault();
  movePickedTo(button.dataset.place);
});
// Cancel a drag that ended outside the seats. Otherwise the next tap on a seat would move this student there.
editor.addEventListener("dragend", () => {
  if (picked) cancelPick();
});
for (const input of inputs) {
  // After a refused save, the default is the refused seat. unsaved.js would miss that move, or count its undoing.
  const stored = storedSeatOf(input);
  if (input.defaultValue !== stored) Object.assign(input, { defaultValue: stored, value: input.value });
  input.addEventListener("input", show);
}

places.forEach((button, index) => { button.tabIndex = index ? -1 : 0; });
editor.hidden = false;
show();
// `autofocus` may have scrolled while the map was still hidden, and so not far enough.
document.getElementById("seats-saved")?.scrollIntoView();
