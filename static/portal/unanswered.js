// When a refresh of the admin's counters fails, replace the stale numbers with a notice until the next one succeeds.
"use strict";

for (const failure of ["htmx:responseError", "htmx:sendError", "htmx:timeout"]) {
  document.addEventListener(failure, ({ target: part }) => {
    part.replaceChildren(document.getElementById("unanswered").content.cloneNode(true), part.lastElementChild);
  });
}
