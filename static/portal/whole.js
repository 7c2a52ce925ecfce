// For a page that keeps itself fresh, before its other files: without one of them it would stand still all day. One is
// missing where the network broke, or where in an upgrade a server of the other version was asked for it.
"use strict";

const OUR_FILES = new URL("..", document.currentScript.src).href;
const AGAIN_MS = 5000;

addEventListener("error", ({ target }) => {
  const address = target.matches?.("script, link[rel=stylesheet]") ? target.src ?? target.href : "";
  if (!address.startsWith(OUR_FILES)) return;
  // Not before a server answers: the browser's page of errors would stay, and so would a proxy's.
  setInterval(() => fetch(address).then(({ status }) => { if (status < 500) location.reload(); }, () => {}), AGAIN_MS);
}, { capture: true });

// Projector mode holds from the first paint: the room would read the names while live.js is on its way.
try {
  const asKept = new URLSearchParams(window.name).get("projected") ?? sessionStorage.getItem("projected"); // by kept.js
  document.documentElement.classList.toggle("projected", asKept === "true");
} catch { /* no storage, and never switched on */ }
