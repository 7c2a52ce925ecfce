// When a refresh of an admin page's status fails, replace the stale numbers with a notice until the next one succeeds.
"use strict";

for (const failure of ["htmx:response:error", "htmx:error"]) {
  document.addEventListener(failure, ({ detail: { ctx: { target: part, hx } } }) => {
    if (hx?.refresh) return; // signed out, and the page is about to reload
    part.replaceChildren(document.getElementById("unanswered").content.cloneNode(true), part.lastElementChild);
  });
}
