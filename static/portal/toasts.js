// Toasts at the foot of the page, which confirm an action or report its failure. Each stays for ten seconds, not
// counting the time in which it is hovered or focused, or its undo is in flight.
"use strict";

const TOAST_MS = 10000;
const STEP_MS = 250;
const DOUBLE_TAP_MS = 500; // two taps this close together count as one
const DOUBLE_TAP_PX = 30;
const LATE_TAP_MS = 700; // a tap this soon after a toast has expired was aimed at the toast
// On a touch screen an element stays hovered until the next tap, so hovering does not count there.
const PAUSED_SELECTOR = matchMedia("(hover: hover)").matches ? ":hover, :focus-within" : ":focus-within";

const toasts = document.getElementById("toasts");
let lastTap = { at: -Infinity };
let lastExpired = { at: -Infinity };

// Ignore the second tap of a double tap if either is on a toast. The first may bring up an undo button under the finger,
// or be on one and uncover another student's button.
document.addEventListener("click", (event) => {
  if (event.detail === 0) return; // keys follow the focus, not a position
  const tap = { at: event.timeStamp, x: event.clientX, y: event.clientY, isOnToast: toasts.contains(event.target) };
  const isSecond = tap.at - lastTap.at < DOUBLE_TAP_MS && Math.hypot(tap.x - lastTap.x, tap.y - lastTap.y) < DOUBLE_TAP_PX;
  if (isSecond && (tap.isOnToast || lastTap.isOnToast)) { event.preventDefault(); event.stopPropagation(); }
  else lastTap = tap;
}, { capture: true });

// Ignore a tap that comes too late for a toast's undo button. It would hit another student's button behind it.
document.addEventListener("click", (event) => {
  if (event.detail === 0 || event.timeStamp - lastExpired.at >= LATE_TAP_MS) return;
  const { left, right, top, bottom } = lastExpired.box;
  const isThere = left <= event.clientX && event.clientX <= right && top <= event.clientY && event.clientY <= bottom;
  if (isThere) { event.preventDefault(); event.stopPropagation(); }
}, { capture: true });

// Alt+U undoes, because Tab may not reach the button in time. A screen reader in browse mode keeps a plain U for itself.
document.addEventListener("keydown", (event) => {
  if (!event.altKey || event.ctrlKey || event.metaKey || event.repeat || event.target.matches("input, textarea, select")) return;
  if (event.code === "KeyU" || event.key.toLowerCase() === "u") undoLast(); // the letter varies with the layout and system
});

function undoLast() {
  [...toasts.querySelectorAll(".toast:not([hidden]) [data-verb=undo]")].at(-1)?.click();
}

// Listen on the document. The card that sent a request may be gone when it ends, and htmx then fires its events there.
document.addEventListener("htmx:before:request", (event) => {
  const { sourceElement, request } = event.detail.ctx;
  // This tap has waited for an earlier one, and its button has gone meanwhile.
  if (!sourceElement.isConnected) { event.preventDefault(); return; }
  for (const toast of [...toasts.children]) if (toast.dataset.failed === request.action) toast.remove(); // this is a retry
});

document.addEventListener("htmx:after:request", ({ detail: { ctx } }) => {
  if (ctx.response.status !== 200 && !ctx.hx.refresh) showFailure(ctx);
});
document.addEventListener("htmx:error", ({ detail: { ctx } }) => showFailure(ctx));

function showFailure(ctx) {
  if (ctx?.request.method !== "POST") return; // a failed GET only misses a refresh; the action before it succeeded
  // Without a message from the server the outcome is unknown: the action may have succeeded and its response been lost.
  showToast(ctx.response?.headers.get("X-Toast") || toasts.dataset.unanswered).dataset.failed = ctx.request.action;
}

function showToast(text) {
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
  if (added.length > 0) toasts.dispatchEvent(new Event("told")); // makes the student's page refresh itself
}).observe(toasts, { childList: true });

// Keep only the newest toast about a student, because only the last action can be undone. Compare server times, since
// responses can arrive out of order.
function replaceOlder({ dataset: { about } }) {
  const same = [...toasts.children].filter((one) => about && one.dataset.about === about);
  for (const older of same.sort((one, other) => one.dataset.at - other.dataset.at).slice(0, -1)) older.remove();
}

function expire(toast) {
  let left = TOAST_MS;
  const clock = setInterval(() => {
    if (toast.matches(PAUSED_SELECTOR) || toast.querySelector(".htmx-request")) return;
    left -= STEP_MS;
    if (left > 0) return;
    clearInterval(clock);
    if (toast.isConnected) lastExpired = { at: performance.now(), box: toast.getBoundingClientRect() };
    toast.remove();
  }, STEP_MS);
}
