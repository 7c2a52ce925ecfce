// Ignores the second tap of a double tap on the settings page's pause button. The first loads the page anew, which can
// leave the opposite button under the finger. The new page's timestamps count from the first tap.
"use strict";

const DOUBLE_TAP_MS = 500; // as in toasts.js

document.querySelector("#pause-form button").addEventListener("click", (event) => {
  const isAfterTap = performance.getEntriesByType("navigation")[0]?.redirectCount > 0 && event.timeStamp < DOUBLE_TAP_MS;
  if (isAfterTap) event.preventDefault();
});
