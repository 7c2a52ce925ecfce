// The admin's counters. What could not be counted anew does not stay as if it were true; the next answer brings it back.
"use strict";

for (const failure of ["htmx:responseError", "htmx:sendError", "htmx:timeout"]) {
  document.addEventListener(failure, ({ target: part }) => {
    part.replaceChildren(document.getElementById("unanswered").content.cloneNode(true), part.lastElementChild);
  });
}
