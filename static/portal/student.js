// A student's page. After an action, htmx replaces the part that holds the pressed button. This keeps the focus in that
// part, and reopens a menu that was opened while the request was in flight.
"use strict";

const now = document.getElementById("now");
let opened = null; // the card whose menu is open

now.addEventListener("htmx:before:swap", () => {
  opened = now.querySelector("details[open]")?.closest("[data-card]").dataset.card ?? null;
});

now.addEventListener("htmx:after:swap", ({ detail: { ctx } }) => {
  if (ctx.target !== now || ctx.swap === "none") return; // a button's toast, or an error page that is not shown
  const menu = opened === null ? null : now.querySelector(`[data-card="${CSS.escape(opened)}"] details`);
  if (menu) menu.open = true;
  if (document.activeElement === document.body) (menu?.querySelector("summary") ?? now).focus({ preventScroll: true });
});

now.addEventListener("htmx:finally:request", (event) => {
  event.target.closest("details")?.removeAttribute("open"); // a choice has been made
});
