// A student's page. After an action, htmx replaces the part that holds the pressed button. This keeps the focus in that
// part, and reopens a menu that was opened while the request was in flight.
"use strict";

const now = document.getElementById("now");
let opened = null; // the card whose menu is open

now.addEventListener("htmx:beforeSwap", () => {
  opened = now.querySelector("details[open]")?.closest("[data-card]").dataset.card ?? null;
});

now.addEventListener("htmx:afterSwap", () => {
  const menu = opened === null ? null : now.querySelector(`[data-card="${CSS.escape(opened)}"] details`);
  if (menu) menu.open = true;
  if (document.activeElement === document.body) (menu?.querySelector("summary") ?? now).focus({ preventScroll: true });
});

now.addEventListener("htmx:afterRequest", (event) => {
  event.target.closest("details")?.removeAttribute("open"); // a choice has been made
});
