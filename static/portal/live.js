// The live class page. The server renders everything; this script keeps the picture fresh and never moves a
// card under a finger. A socket message makes the page ask for the current fragment, at most once a second for
// alerts and every five for seats and new words; a new alert brings its card along, shown until that picture has come.
// Without a socket, or with one that is late or silent, it asks every five seconds and says so.
"use strict";

const HINT_MS = 1000;
const GATHER_MS = 20; // alerts that come together are one picture
const POLL_MS = 5000;
const QUIET_MS = 15000;
const PATIENT_MS = 30000; // so long a busy server may put off a picture that no alert has asked for
const OLD_MS = 45000; // longer than that and the wait for the answer: the device has slept
// A socket that for so long has not told what a picture knows is dead. New words take three seconds, and after five
// the next picture has the count begin anew.
const MUTE_MS = 4000;
const SILENT_MS = 7000; // the server speaks every five seconds at least: after that the page asks instead
const DEAD_MS = 60000; // and only now takes another socket, which costs a busy server more
const LIVE_AGE_S = 5;
const ASIDE_MS = 15000; // who has not moved for so long has put the tablet down: the list goes on
const TAPPED_MS = 2000; // a finger that has left may come down again
const DOUBLE_MS = 500; // two taps so close are one
const SAID_MS = 10000;
const RUNG_MS = 60000;
const RETRY_MS = [500, 1000, 2000, 5000, 10000];
const LIT = { boxShadow: ["0 0 0 0 transparent", "0 0 0 6px var(--focus)", "0 0 0 0 transparent"] };
const TITLE = document.title;
const TOKEN = "[name=csrfmiddlewaretoken]";

const root = document.getElementById("live-root");
const badge = document.getElementById("fresh");
const pill = document.getElementById("updates");
const announcer = document.getElementById("announcer");
const main = document.getElementById("main");

let cursor = root.dataset.cursor;
let socket = null;
let socketCursor = 0; // how far the socket has told
let heardAt = 0; // when the socket was made, or last said anything
let attempts = 0;
let nextAttempt = null;
let isSocketLate = false; // the server hears of alerts only by asking
let pictureAt = Date.now();
let ahead = aheadOf(root); // the device's clock before the server's, which gave the times on the page
let isOffline = false;
let asked = 0;
let timer = null;
let loading = false;
let again = false;
let isBehind = false; // seats or words have changed, or the server has put a picture off
let drawnAt = Date.now();
let drawnWhen = root.dataset.when; // in words, by the school's clock as all times on the page
let held = null;
let calls = JSON.parse(root.dataset.calls);
let announced = new Set(calls.map((call) => call.id));
let lastAnnounced = 0;
const rungAt = new Map(); // by card: when its request for help last chimed
const unlit = new Set(); // cards that have called and wait behind a frozen list
let touching = null; // the kind of pointer that is over the list, or touched it last
let movedAt = 0; // when a finger, the pointer or a key was used last
let tapped = null; // the card whose button was pressed last: it alone changes while the list is frozen
let helpedAt = -Infinity; // when *I helped* was tapped last among the rest, by the clock of events
const early = new Map(); // by alert: its last message, until a picture knows of it

// ---- freshness: the age counts up by itself, so a frozen page shows

// By the wall clock, which alone goes on in a sleep. Where it was set back nobody knows how long ago anything was.
const since = (moment) => Math.abs(Date.now() - moment);
const seemsLive = () => !isOffline && socket?.readyState === WebSocket.OPEN && !isSocketLate;

function showFreshness() {
  const isOld = since(drawnAt) > OLD_MS;
  const age = Math.round(since(isBehind || isOld ? drawnAt : pictureAt) / 1000);
  // A socket that nobody has closed may be dead for minutes: what was heard, and asked without an answer, counts.
  const state = isOffline ? "offline" : seemsLive() && !isOld && since(heardAt) < SILENT_MS ? "live" : "polling";
  if (badge.dataset.state !== state) {
    badge.dataset.state = state;
    badge.className = `fresh fresh-${state}`;
    badge.querySelector("use").setAttribute("href", badge.dataset[`icon${state[0].toUpperCase()}${state.slice(1)}`]);
  }
  const words = badge.querySelector("[data-words]");
  if (state === "offline") {
    words.textContent = `${badge.dataset.wordOffline} ${drawnWhen}`;
  } else {
    const word = state === "live" ? badge.dataset.wordLive : badge.dataset.wordPolling;
    words.textContent = state === "live" && age <= LIVE_AGE_S ? word : `${word} · ${spanOf(age)}`;
  }
  document.getElementById("note-polling").hidden = state !== "polling" || (attempts < 2 && !isSocketLate);
  document.getElementById("note-offline").hidden = state !== "offline";
}

function aheadOf(picture) {
  return Date.now() - Date.parse(picture.dataset.at);
}

const spanOf = (seconds) => seconds < 60 ? `${seconds} s` : seconds < 3600 ? `${Math.floor(seconds / 60)} min`
  : `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;

function showMinutes() {
  for (const element of root.querySelectorAll("[data-since]")) {
    const text = spanOf(Math.max(0, Math.floor((Date.now() - ahead - Date.parse(element.dataset.since)) / 1000)));
    if (element.textContent !== text) element.textContent = text;
  }
}

// ---- fetching the picture

function refreshSoon() {
  if (timer !== null) return;
  timer = setTimeout(refresh, Math.max(GATHER_MS, HINT_MS - since(asked)));
}

async function refresh(isRoutine = false) {
  timer = null;
  if (loading) { again = true; return; }
  loading = true;
  asked = Date.now();
  isBehind = false;
  const card = tapped; // a picture asked for before the tap does not know of it
  tapped = null;
  try {
    const answer = await fetch(root.dataset.fragment, {
      headers: { "X-Requested-With": "fetch", ...(isRoutine && { Prefer: "wait=0" }) },
      signal: AbortSignal.timeout(8000), redirect: "manual",
    });
    // Signed out, or no longer this teacher's class: the page itself says which.
    if (answer.type === "opaqueredirect" || answer.status === 403 || answer.status === 404) { location.reload(); return; }
    if (!answer.ok) throw new Error(String(answer.status));
    if (answer.status === 204) { isBehind = true; tapped ??= card; return; }
    apply(await answer.text(), card);
    pictureAt = drawnAt = Date.now();
    if (isOffline) connect();
    isOffline = false;
  } catch {
    isOffline = true;
    tapped ??= card;
  } finally {
    loading = false;
    showFreshness();
    if (again) {
      again = false;
      if (tapped === null) refreshSoon(); else refresh();
    }
  }
}

// A mouse says when it leaves the list, a finger does not.
const isTouched = () => touching === "mouse" || (touching !== null && since(movedAt) < TAPPED_MS);
// A button that was clicked keeps the focus after the pointer has left: only a keyboard's focus counts.
const frozen = () => since(movedAt) < ASIDE_MS && (isTouched() || document.activeElement === pill
  || document.querySelector("#signals :focus-visible, #signals details[open]") !== null);
const topOf = (id) => document.getElementById(id).getBoundingClientRect().top;

const parsed = (html) => new DOMParser().parseFromString(html, "text/html").body.firstElementChild;

// While servers of two versions answer, every other picture is of the other one: a page just loaded anew makes do with it.
const mayLoadAnew = () => performance.getEntriesByType("navigation")[0]?.type !== "reload" || performance.now() > 60000;

const isDrawn = (message) => message.cursor <= Number(cursor);

function apply(html, card) {
  const fresh = parsed(html);
  if (fresh.dataset.login !== root.dataset.login && mayLoadAnew()) { location.reload(); return; } // another login or version
  cursor = fresh.dataset.cursor;
  ahead = aheadOf(fresh);
  drawnWhen = fresh.dataset.when;
  for (const [alert, message] of early) if (isDrawn(message)) early.delete(alert); else addCard(message, fresh);
  show(fresh, ["halted", "archived", "pause", "tally", "snoozed", "map", "rest", "projected"], card);
  calls = JSON.parse(fresh.dataset.calls);
  announce();
}

function showEarly(message) {
  if (isDrawn(message)) return;
  early.set(message.alert.id, message);
  const fresh = (held ?? root).cloneNode(true);
  if (addCard(message, fresh)) show(fresh, [], null);
  if (message.call) setTimeout(announce, GATHER_MS);
}

// In the place that the server will give it; not where the picture has as grave a card of that pupil.
function addCard(message, fresh) {
  if (!message.html) return false;
  const card = parsed(message.html);
  const cards = [...fresh.querySelectorAll("#signals [data-card]")];
  const lesser = cards.filter((one) => Number(one.dataset.rank) > Number(card.dataset.rank));
  const theirs = cards.find((one) => one.dataset.card === card.dataset.card);
  if (theirs && !lesser.includes(theirs)) return false;
  if (theirs?.matches(".signal-helping") && message.alert.kind !== "help") return false; // as in cards.py
  for (const field of card.querySelectorAll(TOKEN)) field.value = document.querySelector(TOKEN).value;
  const place = document.createElement("li");
  place.append(card);
  fresh.querySelector("#signals").insertBefore(place, lesser[0]?.closest("li") ?? null);
  (theirs ?? fresh.querySelector("#signals .empty"))?.closest("li").remove();
  return true;
}

function show(fresh, parts, card) {
  const isPast = document.getElementById("signals").getBoundingClientRect().bottom < 0;
  const before = topOf("rest");
  for (const id of parts) redraw(document.getElementById(id), fresh.querySelector(`#${id}`));
  if (card !== null) replaceCard(card, fresh);
  if (frozen()) hold(fresh); else release(fresh);
  if (card !== null && document.activeElement === toasts) cardIn(root, card)?.focus({ preventScroll: true });
  showMinutes();
  stopAtSeat();
  // Who reads further down stays there, whatever came or went in the list above.
  if (isPast) scrollBy({ top: topOf("rest") - before, behavior: "instant" });
}

function hold(fresh) {
  const count = changed(fresh);
  held = count > 0 ? fresh : null;
  pill.querySelector("[data-words]").textContent = `${count} ${count === 1 ? pill.dataset.one : pill.dataset.many}`;
  pill.hidden = count === 0;
}

function keys(element) {
  return new Map([...element.querySelectorAll("#signals [data-card]")].map((card) => [card.dataset.card, card.dataset.version]));
}

function changed(fresh) {
  const mine = keys(root);
  const theirs = keys(fresh);
  let count = 0;
  for (const [card, version] of theirs) if (mine.get(card) !== version) count += 1;
  for (const card of mine.keys()) if (!theirs.has(card)) count += 1;
  return count;
}

const cardIn = (picture, key) => picture.querySelector(`#signals [data-card="${CSS.escape(key)}"]`);

function replaceCard(key, fresh) {
  const mine = cardIn(root, key);
  const theirs = cardIn(fresh, key);
  if (!mine) return;
  if (theirs) { redraw(mine, theirs); return; }
  const place = mine.closest("li");
  const next = place.nextElementSibling ?? place.previousElementSibling;
  const focused = place.contains(document.activeElement);
  place.remove();
  if (focused) (next?.querySelector("[data-card]") ?? main).focus({ preventScroll: true });
}

function release(fresh) {
  held = null;
  pill.hidden = true;
  // The notes come and go by themselves, and move the list.
  for (const id of ["elsewhere", "lesson", "signals"]) redraw(document.getElementById(id), fresh.querySelector(`#${id}`));
  light();
}

// Where what had the focus is gone, its card takes it, or the question after the visit, or else the first that can.
function redraw(mine, theirs) {
  const focused = document.activeElement;
  const card = focused?.closest("[data-card]");
  patch(mine, theirs);
  window.htmx?.process(mine);
  if (!focused || focused.isConnected) return;
  const own = card?.isConnected ? card : card && cardIn(root, `${card.dataset.card} visit`); // as in cards.py
  (own ?? mine.querySelector("[data-card], a") ?? main).focus({ preventScroll: true });
}

// What stays is changed where it stands: a screen reader loses its place in what is replaced, and reads it out again.
function patch(mine, theirs) {
  if (mine.isEqualNode(theirs)) return;
  if (!(mine instanceof Element)) { mine.nodeValue = theirs.nodeValue; return; }
  for (const name of new Set([...mine.getAttributeNames(), ...theirs.getAttributeNames()])) {
    const value = theirs.getAttribute(name);
    if (name === "open" || value === mine.getAttribute(name)) continue; // a menu is the teacher's to shut
    if (value === null) mine.removeAttribute(name); else mine.setAttribute(name, value);
  }
  const left = [...mine.childNodes];
  const identities = left.map(identity);
  const wanted = [...theirs.childNodes].map((node) => {
    const at = identities.indexOf(identity(node));
    if (at < 0) return node.cloneNode(true);
    identities.splice(at, 1);
    patch(left[at], node);
    return left.splice(at, 1)[0];
  });
  for (const node of left) node.remove();
  wanted.forEach((node, at) => {
    // To be moved is to lose the focus: the others make way, and come back after it.
    if (node.contains(document.activeElement)) while (mine.childNodes[at] !== node) mine.childNodes[at].remove();
    else if (mine.childNodes[at] !== node) mine.insertBefore(node, mine.childNodes[at] ?? null);
  });
}

// No card becomes another pupil's, and no button another verb's.
function identity(node) {
  if (!(node instanceof Element)) return node.nodeName;
  const named = node.matches("li, form") ? node.querySelector("[data-card], [data-verb], a") : null;
  return `${node.nodeName} ${named?.dataset.card ?? named?.dataset.verb ?? named?.getAttribute("href") ?? node.classList[0]}`;
}

// What it is to interrupt: the card lights up, a screen reader says it, it chimes, and the tab counts it until it is answered.
// Each call once: a request for help at once, others when the last one is ten seconds old.
function announce() {
  const stillWaits = (call) => (early.get(call.id)?.alert.state ?? "new") === "new"; // the picture may be the older
  const all = [...calls.filter(stillWaits), ...earlyCalls()];
  const waiting = cardsOf(all).size;
  const title = waiting > 0 ? `(${waiting}) ${TITLE}` : TITLE;
  if (document.title !== title) document.title = title;
  if (announcer.hidden) return; // projected: who still waits afterwards is said then
  const news = all.filter((call) => !announced.has(call.id));
  if (news.length > 0 && !news.some((call) => call.isHelp) && since(lastAnnounced) < SAID_MS) return;
  announced = new Set(all.map((call) => call.id));
  if (news.length === 0) return;
  lastAnnounced = Date.now();
  // An element of its own: the same words once more would be no change.
  announcer.replaceChildren(Object.assign(document.createElement("span"), { textContent: news.map((call) => call.words).join(" ") }));
  ring(news.filter((call) => call.card));
  for (const card of cardsOf(news)) unlit.add(card);
  light();
}

// Of hands that the picture does not know yet. In quiet hours that has none either.
function earlyCalls() {
  if (document.getElementById("pause").dataset.why === "quiet_hours") return [];
  const isNew = (call) => calls.every((one) => one.id !== call.id);
  return [...early.values()].flatMap((message) => message.call ?? []).filter(isNew);
}

// A pupil who raises a hand and takes it back, again and again, has no bell to play with.
function ring(news) {
  const hands = news.filter((call) => call.isHelp && since(rungAt.get(call.card) ?? 0) >= RUNG_MS);
  for (const hand of hands) rungAt.set(hand.card, Date.now());
  if (hands.length > 0) chime("help");
  else if (news.some((call) => !call.isHelp)) chime("signal");
}

function light() {
  for (const key of unlit) {
    const card = cardIn(root, key);
    card?.animate(LIT, { duration: 1200, iterations: 3 });
    if (card || held === null) unlit.delete(key);
  }
}

// What a note says has none: others see it, so it is for screen readers alone.
const cardsOf = (some) => new Set(some.flatMap((call) => call.card ?? []));

// ---- the socket

// Also in the place of one that seems open: a socket that died in a sleep or with a network is closed by nobody.
function connect() {
  clearTimeout(nextAttempt);
  socket?.close();
  early.clear(); // the new socket tells them again, but for those that a failover has lost
  socketCursor = Number(cursor);
  heardAt = Date.now();
  const scheme = location.protocol === "https:" ? "wss" : "ws";
  socket = new WebSocket(`${scheme}://${location.host}${root.dataset.socket}?html=1&after=${encodeURIComponent(cursor)}`);
  socket.addEventListener("open", () => { isSocketLate = false; refreshSoon(); showFreshness(); });
  socket.addEventListener("message", (event) => {
    const message = JSON.parse(event.data);
    attempts = 0; // not when it opens: a server without its database accepts, and closes at once
    pictureAt = heardAt = Date.now();
    socketCursor = message.cursor;
    // When a lesson begins all seats of a school change, and where a class is stuck the words of its cards do with each
    // answer: alerts shall not wait behind their pictures.
    if (message.type === "student" || message.reworded) isBehind = true;
    else if (message.type === "delivery") { isSocketLate = message.polling; showFreshness(); }
    else if (message.type.startsWith("alert")) { showEarly(message); refreshSoon(); }
  });
  socket.addEventListener("close", (event) => {
    if (event.target !== socket) return;
    socket = null;
    showFreshness();
    if (event.code === 4403) { location.reload(); return; }
    const wait = RETRY_MS[Math.min(attempts, RETRY_MS.length - 1)];
    attempts += 1;
    nextAttempt = setTimeout(connect, wait / 2 + Math.random() * wait / 2);
  });
}

document.addEventListener("visibilitychange", () => { if (!document.hidden) connect(); });

// ---- nothing moves under a finger

document.addEventListener("pointerover", (event) => {
  touching = event.target.closest?.("#signals") ? event.pointerType : null;
  if (event.pointerType === "touch") movedAt = Date.now(); // before its `pointerdown`: the list shall not go on beneath it
  letGo();
});
document.addEventListener("focusout", () => setTimeout(letGo, 0));
for (const kind of ["pointermove", "pointerdown", "keydown", "focusin"]) {
  document.addEventListener(kind, () => { movedAt = Date.now(); }, { capture: true, passive: true });
}
pill.addEventListener("click", (event) => {
  if (held) release(held);
  if (event.detail === 0) document.querySelector("#signals [data-card]")?.focus(); // by keyboard: the pill is gone
});

function letGo() {
  if (held && !frozen()) release(held);
}

// Who was helped goes to the end of the list at once: the second half of a double tap would be about the next pupil.
document.getElementById("rest").addEventListener("click", (event) => {
  if (!event.target.closest("button")) return;
  if (event.timeStamp - helpedAt < DOUBLE_MS) { event.preventDefault(); event.stopPropagation(); }
  else helpedAt = event.timeStamp;
}, { capture: true });

// ---- actions: htmx posts the form, the answer is a toast; then the picture is fetched at once

// An undo goes with its toast: a keyboard's focus waits there for the card.
toasts.addEventListener("htmx:beforeRequest", () => { if (toasts.querySelector(":focus-visible")) toasts.focus(); });

document.body.addEventListener("htmx:afterRequest", (event) => {
  if (event.detail.requestConfig.verb === "get") return;
  const pressed = event.detail.requestConfig.elt; // an undo is gone from the page by now, with its toast
  tapped = pressed.closest("[data-card]")?.dataset.card ?? pressed.closest("[data-about]")?.dataset.about ?? null;
  const menu = event.target.closest?.("details");
  if (menu) shut(menu); // its choice is made
  if (timer !== null) { clearTimeout(timer); timer = null; }
  refresh();
});

// ---- keyboard

const VERBS = { w: "on-my-way", h: "helped", n: "dismiss", s: "snooze" };

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input, textarea, select")) return;
  const key = event.key.toLowerCase();
  if (event.repeat && (key === "u" || VERBS[key])) return; // held down, it would go on to the next pupil
  if (key === "u") { [...document.querySelectorAll("#toasts [data-verb=undo]")].at(-1)?.click(); return; }
  const card = event.target.closest("[data-card]");
  if (card) onCard(card, key, event);
  else if (event.target.closest("#map .seats")) onSeat(event);
});

function onCard(card, key, event) {
  if (key === "j" || key === "k") {
    const cards = [...document.querySelectorAll("#signals [data-card]")];
    cards[cards.indexOf(card) + (key === "j" ? 1 : -1)]?.focus();
    event.preventDefault();
  } else if (VERBS[key]) {
    const control = card.querySelector(`[data-verb="${VERBS[key]}"]`);
    control?.click();
    control?.closest("details[open]")?.querySelector("button").focus(); // how it was helped is the next question
    event.preventDefault();
  }
}

function onSeat(event) {
  const all = [...document.querySelectorAll("#map .seats > li")];
  const width = Number(document.querySelector("#map .seats").dataset.columns);
  const at = all.indexOf(event.target.closest("li"));
  const start = at - (at % width);
  const row = [...Array(width).keys()].map((i) => start + i).filter((i) => all[i]?.querySelector("a"));
  const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -width, ArrowDown: width }[event.key];
  let next = null;
  if (event.key === "Home") next = row.at(0);
  else if (event.key === "End") next = row.at(-1);
  else if (step) for (let i = at + step; i >= 0 && i < all.length; i += step) if (all[i].querySelector("a")) { next = i; break; }
  if (next === null || next === undefined) return;
  event.preventDefault();
  all[next].querySelector("a").focus();
  stopAtSeat();
}

// The map is one stop of Tab: the seat that has the focus.
function stopAtSeat() {
  if (!document.activeElement?.matches("#map .seats a")) return;
  for (const seat of document.querySelectorAll("#map .seats a")) seat.tabIndex = seat === document.activeElement ? 0 : -1;
}

// ---- projector mode: names go, for as long as the switch is on in this tab, also when the page is loaded anew

const projector = document.getElementById("projector");
const projected = kept("sessionStorage", "projected");
projector.addEventListener("click", () => project(projector.getAttribute("aria-checked") !== "true"));
project(projected.isOn);

function project(on) {
  projected.isOn = on;
  projector.setAttribute("aria-checked", String(on));
  announcer.replaceChildren();
  document.documentElement.classList.toggle("projected", on);
  // Not by the class alone: the style sheet may be the file that has not come.
  for (const named of [document.getElementById("with-names"), announcer, toasts]) named.hidden = on;
  document.getElementById("without-names").hidden = !on;
}

setInterval(() => { showMinutes(); showFreshness(); letGo(); announce(); }, 1000);
setInterval(() => {
  const isMute = seemsLive() && socketCursor < Number(cursor) && since(pictureAt) > MUTE_MS;
  if (isMute || (socket !== null && since(heardAt) > DEAD_MS)) connect();
  const isDue = since(asked) >= (badge.dataset.state === "live" && !isBehind ? QUIET_MS : POLL_MS);
  // A socket may be silent because the server is busy, which more pictures would not mend.
  if (isDue && !loading) refresh(seemsLive() && since(drawnAt) < PATIENT_MS);
}, 1000);
showMinutes();
showFreshness();
connect();
