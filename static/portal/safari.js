// Workarounds for Safari. This runs before a page's other scripts.
"use strict";

// Over plain HTTP, Safari caches a page despite `no-store`, so Back would show students' data after signing out.
addEventListener("pageshow", (event) => {
  if (!event.persisted) return;
  document.documentElement.hidden = true;
  location.reload();
});

// A polyfill for Safari 15, the last version that older iPads get.
AbortSignal.timeout ??= (ms) => {
  const controller = new AbortController();
  setTimeout(() => controller.abort(), ms);
  return controller.signal;
};
