// The live class page. The server renders all HTML. This script keeps it current, and never moves a card under a
// finger.
//
// A "picture" is one rendering of the page's changing fragment. A WebSocket message makes the page fetch a new one: at
// most once a second for alerts, and every five seconds for seat changes and reworded alerts. The message for a new
// alert includes its card, which is shown until a picture that contains it arrives. If the socket is down, delayed or
// silent, the page polls every five seconds and says so.
//
// While the teacher is using the list of cards, the list is "frozen": the new picture is held back, and a button (the
// pill) shows how many updates are waiting.
"use strict";

const HINT_MS = 1000; // the shortest interval between fetches caused by alerts
const GATHER_MS = 20; // alerts that arrive together share one fetch
const POLL_MS = 5000;
const QUIET_MS = 15000; // the polling interval while the socket is healthy and nothing has changed
const DEFER_MAX_MS = 30000; // how long a busy server may put off a routine fetch
const STALE_MS = 45000; // more than DEFER_MAX_MS plus the fetch timeout: a picture this old means the device has slept
// A socket that is still behind the picture's cursor after this long is dead. This must exceed the server's three-second
// poll, for which reworded alerts wait, and be less than POLL_MS, because each picture restarts the count.
const LAGGING_MS = 4000;
const SILENT_MS = 7000; // the server sends a message at least every five seconds; after this long, poll instead
const DEAD_MS = 60000; // only after this long is a silent socket replaced, which costs a busy server more than a poll
const LIVE_AGE_S = 5;
const INACTIVE_MS = 15000; // after this long without input the tablet has been put down, and the list unfreezes
const TAPPED_MS = 2000; // the list stays frozen this long after a touch, since another may follow
const AIMING_MS = 500; // a tap this soon after a button has moved was aimed at what stood there before
const SHIFT_PX = 22; // half a button's height
const ANNOUNCE_EVERY_MS = 10000; // the shortest interval between announcements, except for help requests
const CHIME_EVERY_MS = 60000; // the shortest interval between chimes for one student's help requests
const RETRY_MS = [500, 1000, 2000, 5000, 10000];
// Forced colours remove shadows.
const HIGHLIGHT = matchMedia("(forced-colors: active)").matches
  ? { outline: ["0 solid Highlight", "6px solid Highlight", "0 solid Highlight"] }
  : { boxShadow: ["0 0 0 0 transparent", "0 0 0 6px var(--focus)", "0 0 0 0 transparent"] };
const TITLE = document.title;
const TOKEN = "[name=csrfmiddlewaretoken]";
const SHIFTING = "#signals [data-card], #rest button";

const root = document.getElementById("live-root");
const badge = document.getElementById("fresh");
const pill = document.getElementById("updates");
const announcer = document.getElementById("announcer");
const main = document.getElementById("main");

let cursor = root.dataset.cursor;
let socket = null;
let socketCursor = 0; // the cursor of the socket's last message
let lastMessageAt = 0; // when the socket was created or last received a message
let attempts = 0;
let nextAttempt = null;
let isSocketLate = false; // the server itself learns of alerts only by polling
let pictureAt = Date.now();
// How far the device's clock is ahead of the server's, which the page's times come from.
let clockOffset = clockOffsetOf(root);
let isOffline = false;
let isOwed = false; // the server had no turn for a fetch that was not routine, and no picture has come since
let requestedAt = 0;
let timer = null;
let loading = false;
let isRefreshQueued = false;
let isBehind = false; // seats or wording have changed, or the server has put off a fetch
let drawnAt = Date.now();
let drawnWhen = root.dataset.when; // as text in the school's time zone, like all times on the page
let heldPicture = null; // the picture that is waiting for the list to unfreeze
let calls = JSON.parse(root.dataset.calls); // the unanswered alerts that interrupt, according to the picture
let announced = new Set(calls.map((call) => call.id));
let lastAnnounced = 0;
const chimedAt = new Map(); // by card: when its request for help last chimed
const pendingHighlights = new Set(); // announced cards that cannot be highlighted until the list unfreezes
let listPointerType = null; // the type of the pointer that is over the list, or that touched it last
let isFingerDown = false;
let movedAt = 0; // when a finger, the mouse or a key was last used
const tapped = []; // the cards whose taps no picture shows yet: the only ones that update while the list is frozen
let lastPress = { card: null, at: -Infinity }; // the last press that a double tap could repeat, with its event timeStamp
const shiftedAt = new WeakMap(); // by element that matches SHIFTING: when it last moved, as an event timeStamp
const pushedAlerts = new Map(); // by alert id: its latest socket message, until a picture includes that change

// ---- freshness: the age keeps counting up, so that a stalled page is noticed

// Uses the wall clock, the only one that runs during sleep. If it was set back, the jump counts as time passed.
const since = (moment) => Math.abs(Date.now() - moment);
const seemsLive = () => !isOffline && socket?.readyState === WebSocket.OPEN && !isSocketLate;

function showFreshness() {
  const isStale = since(drawnAt) > STALE_MS;
  const age = Math.round(since(isBehind || isOwed || isStale ? drawnAt : pictureAt) / 1000);
  // A socket can look open for minutes after it has died, so also go by its last message and by failed fetches.
  const state = isOffline ? "offline" : seemsLive() && !isStale && since(lastMessageAt) < SILENT_MS ? "live" : "polling";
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
    words.textContent = state === "live" && age <= LIVE_AGE_S ? word : `${word} · ${formatDuration(age)}`;
  }
  document.getElementById("note-polling").hidden = state !== "polling" || (attempts < 2 && !isSocketLate);
  document.getElementById("note-offline").hidden = state !== "offline";
}

function clockOffsetOf(picture) {
  return Date.now() - Date.parse(picture.dataset.at);
}

const formatDuration = (seconds) => seconds < 60 ? `${seconds} s` : seconds < 3600 ? `${Math.floor(seconds / 60)} min`
  : `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;

function showMinutes() {
  for (const element of root.querySelectorAll("[data-since]")) {
    const ageMs = Date.now() - clockOffset - Date.parse(element.dataset.since);
    const text = formatDuration(Math.max(0, Math.floor(ageMs / 1000)));
    if (element.textContent !== text) element.textContent = text;
  }
}

// ---- fetching the picture

function refreshSoon() {
  if (timer !== null) return;
  timer = setTimeout(refresh, Math.max(GATHER_MS, HINT_MS - since(requestedAt)));
}

async function refresh(isRoutine = false) {
  timer = null;
  if (loading) { isRefreshQueued = true; return; }
  loading = true;
  requestedAt = Date.now();
  isBehind = false;
  const cards = [...tapped]; // only a picture requested after a tap reflects it
  const messages = [...pushedAlerts.values()];
  try {
    const response = await fetch(root.dataset.fragment, {
      headers: { "X-Requested-With": "fetch", ...(isRoutine && { Prefer: "wait=0" }) },
      signal: AbortSignal.timeout(10000), redirect: "manual",
    });
    // A refusal without our request id is a proxy's, as during a restart. Its error page would replace this one for good.
    const isRefused = [403, 404].includes(response.status) && response.headers.has("X-Request-Id");
    // The user is signed out or no longer teaches this class. Reloading shows which.
    if (response.type === "opaqueredirect" || isRefused) {
      location.reload();
      return;
    }
    if (!response.ok) throw new Error(String(response.status));
    if (response.status === 204) { isBehind = true; isOwed ||= !isRoutine; return; }
    const html = await response.text();
    // The picture was requested after these messages, so it includes them, except for any that a failover has lost.
    for (const [alert, message] of pushedAlerts) if (messages.includes(message)) pushedAlerts.delete(alert);
    // This must replace no call: neither one that the socket has just brought, nor those of the picture.
    if (isOffline && since(lastAnnounced) > ANNOUNCE_EVERY_MS) say(announcer.dataset.connected);
    apply(html, cards);
    tapped.splice(0, cards.length);
    pictureAt = drawnAt = Date.now();
    isOwed = false;
    if (isOffline) connect();
    isOffline = false;
  } catch {
    isOffline = true;
  } finally {
    loading = false;
    showFreshness();
    if (isRefreshQueued) {
      isRefreshQueued = false;
      if (tapped.length === 0) refreshSoon(); else refresh();
    }
  }
}

// A mouse fires an event when it leaves the list. A finger does not, so a touch expires once it has ended.
const isTouched = () => listPointerType === "mouse"
  || (listPointerType !== null && (isFingerDown || since(movedAt) < TAPPED_MS));
// Only keyboard focus freezes the list, because a clicked button keeps the focus after the pointer has left.
const frozen = () => since(movedAt) < INACTIVE_MS && (isTouched() || document.activeElement === pill
  || document.querySelector("#signals :focus-visible, #signals details[open]") !== null);
const topOf = (id) => document.getElementById(id).getBoundingClientRect().top;

const parsed = (html) => new DOMParser().parseFromString(html, "text/html").body.firstElementChild;

// During a rolling upgrade, pictures alternate between two versions. To avoid a reload loop, a page that has just been
// reloaded tolerates the mismatch for a minute.
const mayReload = () => performance.getEntriesByType("navigation")[0]?.type !== "reload" || performance.now() > 60000;

const isDrawn = (message) => message.cursor <= Number(cursor);

function apply(html, cards) {
  const fresh = parsed(html);
  // The login or the version has changed.
  if (fresh.dataset.login !== root.dataset.login && mayReload()) { location.reload(); return; }
  cursor = fresh.dataset.cursor;
  clockOffset = clockOffsetOf(fresh);
  drawnWhen = fresh.dataset.when;
  for (const [alert, message] of pushedAlerts) {
    if (isDrawn(message)) pushedAlerts.delete(alert); else addCard(message, fresh);
  }
  root.querySelector(".live").className = fresh.querySelector(".live").className; // the size of the room
  show(fresh, ["halted", "archived", "pause", "tally", "snoozed", "map", "rest", "projected"], cards);
  calls = JSON.parse(fresh.dataset.calls);
  announce();
}

function showPushed(message) {
  if (isDrawn(message)) return;
  pushedAlerts.set(message.alert.id, message);
  const fresh = (heldPicture ?? root).cloneNode(true);
  if (addCard(message, fresh)) show(fresh, [], []);
  if (message.call) setTimeout(announce, GATHER_MS);
}

// Insert a pushed card where the server will put it, unless the student already has a card that ranks as high.
function addCard(message, fresh) {
  if (!message.html) return false;
  const card = parsed(message.html);
  const cards = [...fresh.querySelectorAll("#signals [data-card]")];
  const lowerRanked = cards.filter((other) => Number(other.dataset.rank) > Number(card.dataset.rank));
  const existing = cards.find((other) => other.dataset.card === card.dataset.card);
  if (existing && !lowerRanked.includes(existing)) return false;
  if (existing?.matches(".signal-helping") && message.alert.kind !== "help") return false; // as in cards.py
  for (const field of card.querySelectorAll(TOKEN)) field.value = document.querySelector(TOKEN).value;
  const place = document.createElement("li");
  place.append(card);
  fresh.querySelector("#signals").insertBefore(place, lowerRanked[0]?.closest("li") ?? null);
  (existing ?? fresh.querySelector("#signals .empty"))?.closest("li").remove();
  return true;
}

function show(fresh, parts, cards) {
  const focused = document.activeElement;
  const isPast = document.getElementById("signals").getBoundingClientRect().bottom < 0;
  const before = topOf("rest");
  const boxes = shiftingBoxes();
  for (const id of parts) redraw(document.getElementById(id), fresh.querySelector(`#${id}`));
  for (const card of cards) replaceCard(card, fresh);
  if (frozen()) hold(fresh); else release(fresh);
  // After an undo the focus is parked on the toasts, or on the page if the card was the only one.
  if (cards.length > 0 && [toasts, main].includes(document.activeElement)) cardIn(root, cards.at(-1))?.focus({ preventScroll: true });
  focusOpposite(focused);
  showMinutes();
  moveSeatTabStop();
  // If the teacher has scrolled past the list, keep their position when its height changes.
  if (isPast) scrollBy({ top: topOf("rest") - before, behavior: "instant" });
  noteShifts(boxes);
}

// The buttons for a pause and a lesson give way to their opposite, which then takes over the focus.
function focusOpposite(focused) {
  const pair = [".begin-pause, .end-pause", "[form=lesson-form]"].find((buttons) => focused.matches(buttons));
  if (pair && !isShown(focused)) [...main.querySelectorAll(pair)].find(isShown)?.focus({ preventScroll: true });
}

const isShown = (element) => element.offsetParent !== null && getComputedStyle(element).visibility === "visible";

function shiftingBoxes() {
  return new Map([...root.querySelectorAll(SHIFTING)].map((element) => [element, element.getBoundingClientRect()]));
}

function noteShifts(before) {
  for (const [element, box] of shiftingBoxes()) {
    const old = before.get(element);
    if (!old || Math.hypot(box.x - old.x, box.y - old.y) > SHIFT_PX) shiftedAt.set(element, performance.now());
  }
}

function hold(fresh) {
  const count = countChanges(fresh);
  heldPicture = fresh; // even if no card has changed: the notes and the empty list's message wait too
  pill.querySelector("[data-words]").textContent = `${count} ${count === 1 ? pill.dataset.one : pill.dataset.many}`;
  pill.hidden = count === 0;
}

function cardVersions(element) {
  return new Map([...element.querySelectorAll("#signals [data-card]")].map((card) => [card.dataset.card, card.dataset.version]));
}

function countChanges(fresh) {
  const current = cardVersions(root);
  const incoming = cardVersions(fresh);
  let count = 0;
  for (const [card, version] of incoming) if (current.get(card) !== version) count += 1;
  for (const card of current.keys()) if (!incoming.has(card)) count += 1;
  return count;
}

const cardIn = (picture, key) => picture.querySelector(`#signals [data-card="${CSS.escape(key)}"]`);

function replaceCard(key, fresh) {
  const current = cardIn(root, key);
  const incoming = cardIn(fresh, key);
  if (!current) { if (incoming && !isTouched()) restoreCard(incoming); return; }
  if (incoming) { redraw(current, incoming); return; }
  const place = current.closest("li");
  const next = place.nextElementSibling ?? place.previousElementSibling;
  const focused = place.contains(document.activeElement);
  place.remove();
  if (focused) (next?.querySelector("[data-card]") ?? main).focus({ preventScroll: true });
}

// Put back a card whose closing was undone, ahead of the first of its successors that the page shows.
function restoreCard(incoming) {
  const cards = [...incoming.closest("#signals").querySelectorAll("[data-card]")];
  const next = cards.slice(cards.indexOf(incoming)).map((card) => cardIn(root, card.dataset.card)).find(Boolean);
  const place = incoming.closest("li").cloneNode(true);
  root.querySelector("#signals .empty")?.closest("li").remove();
  document.getElementById("signals").insertBefore(place, next?.closest("li") ?? null);
  window.htmx?.process(place);
  // Closing the card moved the focus to a neighbour, where the next key would act on another student.
  if (document.activeElement.matches("[data-card]")) place.querySelector("[data-card]").focus();
}

function release(fresh) {
  heldPicture = null;
  pill.hidden = true;
  // These notes also wait for the list to unfreeze, because they shift it when they appear or disappear.
  for (const id of ["elsewhere", "lesson", "signals"]) redraw(document.getElementById(id), fresh.querySelector(`#${id}`));
  highlightCards();
}

// Patch an element. If that removes the focused element, move the focus to its card, else to the same student's "Did
// you help?" card, else to the first card or link. Under "Without a signal", move it to the neighbouring student.
function redraw(current, incoming) {
  const focused = document.activeElement;
  const card = focused?.closest("[data-card]");
  const row = focused?.closest("#rest li");
  const neighbours = [row?.nextElementSibling, row?.previousElementSibling];
  patch(current, incoming);
  window.htmx?.process(current);
  if (!focused || focused.isConnected) return;
  const own = card?.isConnected ? card : card && cardIn(root, `${card.dataset.card} visit`); // as in cards.py
  const neighbour = neighbours.find((one) => one?.isConnected)?.querySelector("a");
  (own ?? neighbour ?? current.querySelector("[data-card], a") ?? main).focus({ preventScroll: true });
}

// Update `current` in place to match `incoming`. A screen reader would lose its place in a replaced node and read it
// again.
function patch(current, incoming) {
  if (current.isEqualNode(incoming)) return;
  if (!(current instanceof Element)) { current.nodeValue = incoming.nodeValue; return; }
  for (const name of new Set([...current.getAttributeNames(), ...incoming.getAttributeNames()])) {
    const value = incoming.getAttribute(name);
    if (name === "open" || value === current.getAttribute(name)) continue; // only the teacher closes a menu
    if (value === null) current.removeAttribute(name); else current.setAttribute(name, value);
  }
  const left = [...current.childNodes];
  const identities = left.map(identity);
  const wanted = [...incoming.childNodes].map((node) => {
    const at = identities.indexOf(identity(node));
    if (at < 0) return node.cloneNode(true);
    identities.splice(at, 1);
    patch(left[at], node);
    return left.splice(at, 1)[0];
  });
  for (const node of left) node.remove();
  wanted.forEach((node, at) => {
    // Moving a node takes its focus away. So remove the nodes before it instead; they are reinserted after it.
    if (node.contains(document.activeElement)) while (current.childNodes[at] !== node) current.childNodes[at].remove();
    else if (current.childNodes[at] !== node) current.insertBefore(node, current.childNodes[at] ?? null);
  });
}

// The key by which `patch` matches nodes, so that a card is never reused for another student, nor a button for another
// action.
function identity(node) {
  if (!(node instanceof Element)) return node.nodeName;
  const named = node.matches("li, form") ? node.querySelector("[data-card], [data-verb], a") : null;
  return `${node.nodeName} ${named?.dataset.card ?? named?.dataset.verb ?? named?.getAttribute("href") ?? node.classList[0]}`;
}

// Interrupt the teacher for new calls: highlight the card, announce it to screen readers, chime, and count it in the
// tab's title until it is answered. Each call is announced once: a help request immediately, and any other at least ten
// seconds after the previous announcement.
function announce() {
  // The socket may be ahead of the picture.
  const stillWaits = (call) => (pushedAlerts.get(call.id)?.alert.state ?? "new") === "new";
  const all = [...calls.filter(stillWaits), ...pushedCalls()];
  const waiting = cardsOf(all).size;
  const title = waiting > 0 && !announcer.hidden ? `(${waiting}) ${TITLE}` : TITLE;
  if (document.title !== title) document.title = title;
  if (announcer.hidden) return; // projector mode: calls that still wait are announced when it ends
  const news = all.filter((call) => !announced.has(call.id));
  if (news.length > 0 && !news.some((call) => call.isHelp) && since(lastAnnounced) < ANNOUNCE_EVERY_MS) return;
  announced = new Set(all.map((call) => call.id));
  if (news.length === 0) return;
  lastAnnounced = Date.now();
  // A card with a toast is about to return through its undo, even to a frozen list.
  const isAway = (card) => !cardIn(root, card) && [...toasts.children].every((toast) => toast.dataset.about !== card);
  const isHeld = !pill.hidden && [...cardsOf(news)].some(isAway);
  say([...news.map((call) => call.words), ...(isHeld ? [announcer.dataset.held] : [])].join(" "));
  chimeFor(news.filter((call) => call.card));
  for (const card of cardsOf(news)) pendingHighlights.add(card);
  highlightCards();
}

// Uses a new element, so that the live region changes even if the text is the same.
function say(words) {
  announcer.replaceChildren(Object.assign(document.createElement("span"), { textContent: words }));
}

// The calls of pushed alerts that the picture does not include yet. Like the picture, it has none in quiet hours, and
// only help requests in a pause.
function pushedCalls() {
  const { why } = document.getElementById("pause").dataset;
  const mayInterrupt = (call) => !why || (why === "paused" && call.isHelp);
  const isNew = (call) => calls.every((other) => other.id !== call.id);
  return [...pushedAlerts.values()].flatMap((message) => message.call ?? []).filter(isNew).filter(mayInterrupt);
}

// Chime at most once a minute per student, so that repeatedly asking and withdrawing cannot be used as a toy.
function chimeFor(news) {
  const requests = news.filter((call) => call.isHelp && since(chimedAt.get(call.card) ?? 0) >= CHIME_EVERY_MS);
  for (const request of requests) chimedAt.set(request.card, Date.now());
  if (requests.length > 0) chime("help");
  else if (news.some((call) => !call.isHelp)) chime("signal");
}

function highlightCards() {
  for (const key of pendingHighlights) {
    const card = cardIn(root, key);
    card?.animate(HIGHLIGHT, { duration: 1200, iterations: 3 });
    if (card || heldPicture === null) pendingHighlights.delete(key);
  }
}

// The call for a note has no card. Sighted users see the note, so that call is only for screen readers.
const cardsOf = (cardCalls) => new Set(cardCalls.flatMap((call) => call.card ?? []));

// ---- the socket

// Also replaces a socket that looks open: one that died during sleep or with the network fires no close event.
function connect() {
  clearTimeout(nextAttempt);
  socket?.close();
  socketCursor = Number(cursor);
  lastMessageAt = Date.now();
  const scheme = location.protocol === "https:" ? "wss" : "ws";
  socket = new WebSocket(`${scheme}://${location.host}${root.dataset.socket}?html=1&after=${encodeURIComponent(cursor)}`);
  socket.addEventListener("open", () => { isSocketLate = false; refreshSoon(); showFreshness(); });
  socket.addEventListener("message", (event) => {
    const message = JSON.parse(event.data);
    attempts = 0; // not on open: a server without its database accepts the socket and closes it at once
    pictureAt = lastMessageAt = Date.now();
    socketCursor = message.cursor;
    // These changes wait for the next poll, so that alerts do not queue behind their fetches. They come in floods: all
    // seats of a school change when a lesson begins, and a stuck class's cards are reworded with every answer.
    if (message.type.startsWith("student") || message.reworded) isBehind = true;
    else if (message.type === "delivery") { isSocketLate = message.polling; showFreshness(); }
    else if (message.type.startsWith("alert")) { showPushed(message); refreshSoon(); }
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
  // The list's height also moves what is below it, and a finger has already aimed by the time it is noticed.
  const area = event.pointerType === "touch" ? "#signals, #map, #rest" : "#signals";
  listPointerType = event.target.closest?.(area) ? event.pointerType : null;
  // This fires before `pointerdown`, and the list must already be frozen.
  if (event.pointerType === "touch") movedAt = Date.now();
  releaseIfUnfrozen();
});
document.addEventListener("focusout", () => setTimeout(releaseIfUnfrozen, 0));
for (const kind of ["pointermove", "pointerdown", "keydown", "focusin"]) {
  document.addEventListener(kind, () => { movedAt = Date.now(); }, { capture: true, passive: true });
}
// A finger that scrolls fires no pointer events. Its touch events go to where it began, even if that has left the page.
document.addEventListener("touchstart", (event) => {
  noteFingers(event);
  for (const kind of ["touchmove", "touchend", "touchcancel"]) event.target.addEventListener(kind, noteFingers, { passive: true });
}, { capture: true, passive: true });
pill.addEventListener("click", (event) => {
  if (heldPicture) release(heldPicture);
  // Pressed by keyboard, and the pill that had the focus is now hidden.
  if (event.detail === 0) document.querySelector("#signals [data-card]")?.focus();
});

function noteFingers(event) {
  isFingerDown = event.touches.length > 0;
  movedAt = Date.now();
}

function releaseIfUnfrozen() {
  if (heldPicture && !frozen()) show(heldPicture, [], []);
}

// Ignore the second tap of a double tap, unless both are on one card. The first may close a card or its menu, or move
// a student to the end of "Without a signal", which leaves another student's button under the finger. The buttons
// for a pause and a lesson leave their opposite there.
main.addEventListener("click", (event) => {
  if (!event.target.closest("li button, .begin-pause, .end-pause, [form=lesson-form]")) return;
  const card = event.target.closest("[data-card]")?.dataset.card;
  if (card && event.detail === 0) return; // on cards, keys follow the focus, not a position
  const isSameCard = card && card === lastPress.card;
  if (!isSameCard && event.timeStamp - lastPress.at < DOUBLE_TAP_MS) { event.preventDefault(); event.stopPropagation(); }
  else lastPress = { card, at: event.timeStamp };
}, { capture: true });

// Cards and the rows under "Without a signal" shift whenever a signal comes or goes, and a finger on its way cannot
// freeze them. So ignore a tap on one that has only just moved under it. A mouse freezes the cards before it clicks.
root.addEventListener("click", (event) => {
  const aimedAt = event.target.closest(listPointerType === "touch" ? SHIFTING : "#rest button");
  const isJustShifted = event.timeStamp - (shiftedAt.get(aimedAt) ?? -Infinity) < AIMING_MS;
  if (isJustShifted && event.detail > 0) { event.preventDefault(); event.stopPropagation(); }
}, { capture: true });

// ---- actions: htmx posts the form and shows the response as a toast; then the picture is fetched at once

// An undo button disappears with its toast. Park the keyboard focus on the container until the card is back.
toasts.addEventListener("htmx:before:request", () => { if (toasts.querySelector(":focus-visible")) toasts.focus(); });

document.addEventListener("htmx:finally:request", (event) => {
  // Not `sourceElement`: if that has been removed, as an undo is with its toast, htmx puts the target in its place.
  const { form } = event.detail.ctx.request;
  const card = form.closest("[data-card]")?.dataset.card ?? form.closest("[data-about]")?.dataset.about;
  if (card) tapped.push(card);
  const menu = form.closest("details");
  if (menu) shut(menu); // a choice has been made
  if (timer !== null) { clearTimeout(timer); timer = null; }
  refresh();
});

// ---- keyboard

const VERBS = { w: "on-my-way", h: "helped", n: "dismiss", s: "snooze" };

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input, textarea, select")) return;
  const key = event.key.toLowerCase();
  if (event.repeat && (key === "u" || VERBS[key])) return; // auto-repeat would go on to act on the next student
  if (key === "u") { undoLast(); return; }
  const card = event.target.closest("[data-card]");
  if (card) onCardKey(card, key, event);
  else if (event.target.closest("#map .seats")) onSeatKey(event);
});

// Letter keys act only while a card has the focus (WCAG 2.1.4), so this link offers a short way to one.
document.getElementById("to-cards").addEventListener("click", (event) => {
  const card = root.querySelector("#signals [data-card]");
  if (card) { card.focus(); event.preventDefault(); }
});

function onCardKey(card, key, event) {
  if (key === "j" || key === "k") {
    const cards = [...document.querySelectorAll("#signals [data-card]")];
    cards[cards.indexOf(card) + (key === "j" ? 1 : -1)]?.focus();
    event.preventDefault();
  } else if (VERBS[key]) {
    const control = card.querySelector(`[data-verb="${VERBS[key]}"]`);
    control?.click();
    control?.closest("details[open]")?.querySelector("button").focus(); // move on to the choice of how they helped
    event.preventDefault();
  }
}

function onSeatKey(event) {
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
  moveSeatTabStop();
}

// Roving tabindex: the seat map is a single tab stop, at the seat that has the focus.
function moveSeatTabStop() {
  if (!document.activeElement?.matches("#map .seats a")) return;
  for (const seat of document.querySelectorAll("#map .seats a")) seat.tabIndex = seat === document.activeElement ? 0 : -1;
}

// ---- projector mode: hides all names and the counts of signals while it is on in this tab, also across reloads

const projector = document.getElementById("projector");
const projected = kept("sessionStorage", "projected");
projector.addEventListener("click", () => project(projector.getAttribute("aria-checked") !== "true"));
toasts.addEventListener("told", hideConfirmations);
project(projected.isOn);

function project(on) {
  projected.isOn = on;
  projector.setAttribute("aria-checked", String(on));
  announcer.replaceChildren();
  document.documentElement.classList.toggle("projected", on);
  // Set `hidden` as well as the class, in case the style sheet has failed to load.
  for (const named of [document.getElementById("with-names"), announcer]) named.hidden = on;
  document.getElementById("without-names").hidden = !on;
  hideConfirmations();
  announce();
}

// A confirmation may name a student. A failure never does, and the teacher must see that a pause has not begun.
function hideConfirmations() {
  for (const toast of toasts.children) toast.hidden = announcer.hidden && !toast.dataset.failed;
}

setInterval(() => { showMinutes(); showFreshness(); releaseIfUnfrozen(); announce(); }, 1000);
setInterval(() => {
  const isLagging = seemsLive() && socketCursor < Number(cursor) && since(pictureAt) > LAGGING_MS;
  if (isLagging || (socket !== null && since(lastMessageAt) > DEAD_MS)) connect();
  const isDue = since(requestedAt) >= (badge.dataset.state === "live" && !isBehind ? QUIET_MS : POLL_MS);
  // A socket may be silent because the server is busy, and more fetches would make that worse. So let it put them off.
  if (isDue && !loading) refresh(!isOwed && seemsLive() && since(drawnAt) < DEFER_MAX_MS);
}, 1000);
showMinutes();
showFreshness();
connect();
