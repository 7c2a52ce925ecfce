// The "My classes" page. While it is visible it is fetched again every ten seconds. A changed card is updated in
// place, so that nothing moves under a finger.
"use strict";

const POLL_MS = 10000;

async function refresh() {
  if (document.hidden) return;
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(8000), redirect: "manual" });
    if (response.type === "opaqueredirect") { location.reload(); return; } // signed out
    if (!response.ok) throw new Error(String(response.status));
    apply(new DOMParser().parseFromString(await response.text(), "text/html"));
  } catch {
    for (const badge of document.querySelectorAll(".fresh-live")) badge.remove(); // stale data must not be labelled live
  }
}

const parts = (page) => new Map([...page.querySelectorAll("#read-at, #classes > li")].map((part) => [part.id, part]));
const loginOf = (page) => page.getElementById("main").dataset.login;
// Duplicated from live.js, because a shared file could be the one that fails to load during an upgrade.
const mayReload = () => performance.getEntriesByType("navigation")[0]?.type !== "reload" || performance.now() > 60000;

function apply(fresh) {
  // The login or the version has changed.
  if (loginOf(fresh) !== loginOf(document) && mayReload()) { location.reload(); return; }
  const current = parts(document);
  const incoming = parts(fresh);
  if (current.size !== incoming.size || [...incoming.keys()].some((id) => !current.has(id))) { location.reload(); return; }
  for (const [id, part] of incoming) {
    const old = current.get(id);
    if (old.outerHTML === part.outerHTML) continue;
    if (old.querySelector("h2")) updateCard(old, part);
    else old.replaceWith(part);
  }
}

// Replace everything after the card's link. A new link would lose a tap in progress, and a screen reader would read
// it out again when it got the focus back.
function updateCard(card, fresh) {
  const name = fresh.querySelector("h2 a").textContent;
  const link = card.querySelector("h2 a");
  if (link.textContent !== name) link.textContent = name;
  card.querySelector("article").className = fresh.querySelector("article").className;
  for (const selector of ["h2", ".cluster"]) replaceAfter(card.querySelector(selector), fresh.querySelector(selector));
}

function replaceAfter(element, freshElement) {
  while (element.nextSibling) element.nextSibling.remove();
  while (freshElement.nextSibling) element.parentElement.append(freshElement.nextSibling);
}

setInterval(refresh, POLL_MS);
document.addEventListener("visibilitychange", refresh);
