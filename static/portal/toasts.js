// What was done, and what was refused, at the foot of a page: for ten seconds, longer under a pointer
// or with the focus in it, and while its undo is on the way.
"use strict";

const TOAST_MS = 10000;
const STEP_MS = 250;
// What a finger has touched stays hovered until the next tap.
const HELD = matchMedia("(hover: hover)").matches ? ":hover, :focus-within" : ":focus-within";

const toasts = document.getElementById("toasts");

// The request itself is asked: its card may be gone by the time it ends, and then htmx's events reach nobody.
document.body.addEventListener("htmx:beforeSend", ({ detail: { xhr, requestConfig: { verb, path } } }) => {
  if (verb === "get") return; // only a picture would be missing: the tap before it was taken
  for (const toast of [...toasts.children]) if (toast.dataset.failed === path) toast.remove(); // it is tried again
  xhr.addEventListener("loadend", () => {
    if (xhr.status === 200 || xhr.getResponseHeader("HX-Refresh")) return;
    // Without the server's own word nobody knows: the step may be taken and only its answer lost.
    say(xhr.getResponseHeader("X-Toast") || toasts.dataset.unanswered).dataset.failed = path;
  });
});

function say(text) {
  const toast = document.createElement("div");
  toast.className = "toast";
  toast.append(Object.assign(document.createElement("span"), { textContent: text }));
  return toasts.appendChild(toast);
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
// Older by the server's clock, for answers overtake each other.
function replaceOlder({ dataset: { about } }) {
  const same = [...toasts.children].filter((one) => about && one.dataset.about === about);
  for (const older of same.sort((one, other) => one.dataset.at - other.dataset.at).slice(0, -1)) older.remove();
}

function expire(toast) {
  let left = TOAST_MS;
  const clock = setInterval(() => {
    if (toast.matches(HELD) || toast.querySelector(".htmx-request")) return;
    left -= STEP_MS;
    if (left > 0) return;
    clearInterval(clock);
    toast.remove();
  }, STEP_MS);
}
