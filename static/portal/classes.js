// My classes. While somebody may look at it the page is read again every ten seconds, and a card that has changed is
// replaced where it stands: none moves under a finger.
"use strict";

const POLL_MS = 10000;

async function refresh() {
  if (document.hidden) return;
  try {
    const answer = await fetch(location.href, { signal: AbortSignal.timeout(8000), redirect: "manual" });
    if (answer.type === "opaqueredirect") { location.reload(); return; } // signed out: the page itself says so
    if (!answer.ok) throw new Error(String(answer.status));
    apply(new DOMParser().parseFromString(await answer.text(), "text/html"));
  } catch {
    for (const badge of document.querySelectorAll(".fresh-live")) badge.remove(); // an old picture is not called live
  }
}

const parts = (page) => new Map([...page.querySelectorAll("#read-at, #classes > li")].map((part) => [part.id, part]));
const loginOf = (page) => page.getElementById("main").dataset.login;
// As in live.js; a file for both might be the one that is missing in an upgrade.
const mayLoadAnew = () => performance.getEntriesByType("navigation")[0]?.type !== "reload" || performance.now() > 60000;

function apply(fresh) {
  if (loginOf(fresh) !== loginOf(document) && mayLoadAnew()) { location.reload(); return; } // another login or version
  const mine = parts(document);
  const theirs = parts(fresh);
  if (mine.size !== theirs.size || [...theirs.keys()].some((id) => !mine.has(id))) { location.reload(); return; }
  for (const [id, part] of theirs) {
    const old = mine.get(id);
    if (old.outerHTML === part.outerHTML) continue;
    const focused = old.contains(document.activeElement);
    old.replaceWith(part);
    if (focused) part.querySelector("a").focus({ preventScroll: true });
  }
}

setInterval(refresh, POLL_MS);
document.addEventListener("visibilitychange", refresh);
