// What Safari does otherwise, made good before any other script of a page runs.
"use strict";

// Without TLS it keeps a page in spite of `no-store`, and Back would show pupils to whoever comes after the sign-out.
addEventListener("pageshow", (event) => {
  if (!event.persisted) return;
  document.documentElement.hidden = true;
  location.reload();
});

// Safari 15, where older iPads end, lacks it.
AbortSignal.timeout ??= (ms) => {
  const patience = new AbortController();
  setTimeout(() => patience.abort(), ms);
  return patience.signal;
};
