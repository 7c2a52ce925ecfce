// Django's picker for groups and permissions labels its filter boxes through `aria-label` on an icon without a role,
// which ARIA prohibits and screen readers may ignore. It builds the picker on `load`, in a listener that precedes this one.
"use strict";

addEventListener("load", () => {
  for (const icon of document.querySelectorAll(".selector .search-label-icon")) icon.setAttribute("role", "img");
});
