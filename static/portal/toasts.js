// What was done, and what was refused, at the foot of a page: for ten seconds, longer under a pointer
// or with the focus in it.
"use strict";

const TOAST_MS = 10000;
const STEP_MS = 250;
// What a finger has touched stays hovered until the next tap.
const HELD = matchMedia("(hover: hover)").matches ? ":hover, :focus-within" : ":focus-within";

const toasts = document.getElementById("toasts");

// Where the answer would go, not where the tap was: that card may have been drawn anew since.
document.body.addEventListener("htmx:beforeSwap", (event) => { if (event.detail.isError) refused(event); });
document.body.addEventListener("htmx:sendError", refused);
document.body.addEventListener("htmx:timeout", () => say(toasts.dataset.unanswered));

function refused({ detail }) {
  if (detail.requestConfig.verb === "get") return; // only a picture is missing: the tap before it was taken
  // Without the server's own word nobody knows: the step may be taken and only its answer lost.
  say(detail.xhr.getResponseHeader("X-Toast") || toasts.dataset.unanswered);
}

function say(text) {
  const toast = document.createElement("div");
  toast.className = "toast";
  toast.append(Object.assign(document.createElement("span"), { textContent: text }));
  toasts.append(toast);
}

new MutationObserver((records) => {
  const added = records.flatMap((record) => [...record.addedNodes]).filter((node) => node.nodeType === 1);
  for (const toast of added) {
    replaceOlder(toast);
    expire(toast);
  }
  if (added.length > 0) toasts.dispatchEvent(new Event("told")); // the pupil's page draws itself anew
}).observe(toasts, { childList: true });

// An undo takes the last step back: an older step with the same pupil has none to offer any more.
function replaceOlder(toast) {
  const { about } = toast.dataset;
  for (const other of [...toasts.children]) if (about && other !== toast && other.dataset.about === about) other.remove();
}

function expire(toast) {
  let left = TOAST_MS;
  const clock = setInterval(() => {
    if (toast.matches(HELD)) return;
    left -= STEP_MS;
    if (left > 0) return;
    clearInterval(clock);
    toast.remove();
  }, STEP_MS);
}
