// Reloads a self-refreshing page if one of its scripts or style sheets fails to load, which would leave it stale all
// day. That happens when the network breaks, or when a server of the other version gets the request during an upgrade.
// This script must come before the page's other files.
"use strict";

const OUR_FILES = new URL("..", document.currentScript.src).href;
const RETRY_EVERY_MS = 5000;

// A proxy that has no server to ask may answer 404 too, but without our request id.
const isOurs = ({ ok, status, headers }) => ok || (status < 500 && headers.has("X-Request-Id"));

addEventListener("error", ({ target }) => {
  const address = target.matches?.("script, link[rel=stylesheet]") ? target.src ?? target.href : "";
  if (!address.startsWith(OUR_FILES)) return;
  // Reload only once a server responds. Otherwise the browser's or a proxy's error page would replace this one for
  // good.
  setInterval(() => fetch(address).then((response) => { if (isOurs(response)) location.reload(); }, () => {}), RETRY_EVERY_MS);
}, { capture: true });

// Apply projector mode before the first paint. Otherwise the class could read the names while live.js is loading.
try {
  // As stored by kept.js.
  const stored = new URLSearchParams(window.name).get("projected") ?? sessionStorage.getItem("projected");
  document.documentElement.classList.toggle("projected", stored === "true");
} catch { /* storage is unavailable, and the mode was never switched on */ }
