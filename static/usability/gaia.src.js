// GAIA's browser SDK. It reports what a student does in an app's page, never what they type. See docs/sdk.md.
//
// This is the source. `sh .ci/sdk` minifies it into gaia.js, a classic script that defines the global GAIA. gaia.mjs
// exports the same functions as an ES module.
//
// Event listeners increment counters. Once a second the counters become rows, one per metric, and every two seconds the
// rows are sealed into a batch with a random id. Batches wait in a queue, kept in memory and in localStorage, and are
// sent one request at a time. Retries are safe because the server stores each batch id once.
(() => {
  const VERSION = "1.2.0";
  const EVERY_S = 2; // how often rows are sealed into a batch
  const BEHIND_S = 30; // the same, while earlier batches are still queued
  const BATCH_ROWS = 50;
  const BATCH_CHARS = 16000;
  const QUEUE_CHARS = 500000;
  const KEPT_MS = 3600000; // a batch older than this is dropped
  const BEACON_CHARS = 60000; // browsers limit a page's beacons in flight to 64 KiB
  const BACKOFF_MS = 60000; // the longest wait between retries
  const TIMEOUT_MS = 20000;
  const HELP_MS = 1800000; // how long a help request's state is polled after its last change
  const UNDO_MS = 20000; // the same after "done", which the teacher can undo
  const RAGE = { clicks: 3, ms: 1000, px: 30 };
  const DEAD_MS = 2500; // a click with no effect for this long is a dead click
  const ERROR_MS = 100; // a script error this soon after a click makes it an error click
  const PLAYING_MS = 10000; // how often playing media counts as activity
  // The delay before `focus` is reported. Network latency skews timestamps, and the focus must be dated after the blur
  // of the tab that the student left.
  const SWAP_MS = 500;
  const DISCREET = { credentials: "omit", referrerPolicy: "no-referrer" }; // the page's URL may contain personal data

  const isId = (value) => typeof value === "string" && /^[\w.:/-]{1,100}$/.test(value);
  const isFlag = (value) => typeof value === "boolean";
  const isNumber = (value) => Number.isFinite(value) && value >= 0;

  // The details that an app may attach to a metric, each with its validator.
  const SHAPES = {
    item: isId, skill: isId, element: isId,
    correct: isFlag, similar: isFlag, is_bottom: isFlag,
    hint_level: isNumber, attempt: isNumber, duration_ms: isNumber, bucket_ms: isNumber,
  };
  // Elements on which repeated clicks, or clicks without a visible effect, are normal.
  const FIELDS = "input:not([type=button],[type=submit],[type=reset],[type=image]),textarea,select,option,label,"
    + "canvas,video,audio,iframe,object,embed,[contenteditable]:not([contenteditable=false]),[data-gaia-expect-repeat]";
  const BUTTONS = "button,a,summary,[role=button],[role=link],[role=tab]";
  // Labels of buttons that are meant to be clicked repeatedly.
  const REPEATED = /(^|[^a-z])(next|prev|previous|back|forward|more|less|plus|minus|increment|decrement|increase|decrease|stepper|undo|redo)([^a-z]|$)|^[-+–−±<>«»‹›←→↑↓▲▼◀▶]+\s*\d*$/i;

  let run = null; // the options given to init, and the state that lasts until stop
  let queue = []; // batches, oldest first
  let rows = []; // [type, value, time, details], not yet sealed into a batch
  let rowChars = 0;
  let counts = {}; // by metric type, not yet turned into rows
  let place = {}; // the current item and skill
  let status;
  let isHere = null; // whether the page was in front when last checked, in any run

  // Monotonic within a page, even if the system clock changes.
  const now = () => performance.timeOrigin + performance.now();
  // How far `now` is behind the system clock, the only one that pages share. On many devices `now` stops during sleep.
  const lag = () => Date.now() - now();
  const newId = () => crypto.getRandomValues(new Uint32Array(3)).join("");
  const warn = (...words) => console.warn("GAIA:", ...words);
  const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
  // Seen from the document, the target of an event in a web component is the component. The path has the real one.
  // An element named "matches" would hide `node.matches` of its form, and add one to the window.
  const closest = (event, selector) => event.composedPath().find((node) => node.nodeType === 1 && Element.prototype.matches.call(node, selector));
  const distance = (one, other) => Math.hypot(one.clientX - other.clientX, one.clientY - other.clientY);

  // ---- rows and batches

  /** Return the details that have a known name and a valid value. Nothing else from the app leaves the page. */
  function details(given) {
    const kept = {};
    // A detail that is given as `undefined` counts as not given.
    for (const [name, value = place[name]] of Object.entries({ ...place, ...given })) {
      if (SHAPES[name]?.(value)) kept[name] = value;
      else if (run.debug && value !== undefined) warn(`${name} is left out: unknown or invalid`);
    }
    return kept;
  }

  /** Return whether the student's browser or the page has opted out of tracking. */
  function isQuiet() {
    return (run.dnt !== false && (navigator.globalPrivacyControl || navigator.doNotTrack === "1"))
      || document.querySelector("html[data-gaia-off],body[data-gaia-off]");
  }

  function add(type, value, given) {
    const kept = details(given);
    const chars = run.rowChars + JSON.stringify(kept).length;
    if (rowChars + chars > BATCH_CHARS) seal();
    rows.push([type, value, now(), kept]);
    rowChars += chars;
    if (rows.length >= BATCH_ROWS) seal();
  }

  /**
   * Return whether what happens in the page counts as the student's. It does not while a batch is waiting because the
   * app gave somebody else's token: whoever has signed in since may be using the page.
   */
  const isOurs = () => run && !queue.includes(run.refused);

  // Add a row, unless tracking is off.
  function watched(type, value, given) {
    if (isOurs() && !isQuiet()) add(type, value, given);
  }

  const queuedChars = () => queue.reduce((sum, batch) => sum + batch.chars, 0);

  /** Turn the counters into rows. Mouse movement and scrolling are dropped once the queue is half full. */
  function fold() {
    const isCrowded = queuedChars() > QUEUE_CHARS / 2;
    for (const [type, count] of Object.entries(counts)) {
      if (isCrowded && /mouse_movement|scrolling/.test(type)) continue;
      if (count >= 1) watched(type, Math.round(count), { bucket_ms: 1000 });
    }
    counts = {};
  }

  function count(type, amount) { counts[type] = (counts[type] || 0) + amount; }

  /** Queue the rows as a batch, and return the batch if there were any. */
  function seal(help) {
    const batch = rows.length && enqueue({ rows, help });
    rows = [];
    rowChars = 0;
    return batch;
  }

  function enqueue(what) {
    // Ids that begin with the minute are neighbours in the server's index, which makes them cheaper to store. A finer
    // time would tell devices apart by their clocks.
    const batch = { id: (Date.now() / 60_000 | 0) + newId(), at: now(), lag: lag(), session: run.session, ...what };
    const text = JSON.stringify(batch);
    batch.chars = text.length;
    queue.push(batch);
    queue.sort(byUrgency);
    try { localStorage.setItem(run.keyPrefix + batch.id, text); } catch { /* storage is full or blocked: memory only */ }
    while (queuedChars() > QUEUE_CHARS) lose(queue.find((one) => !one.help) || batch);
    return batch;
  }

  const hasWithdrawal = (batch) => batch.rows?.some(([type, value]) => type === "help_request" && !value);

  /**
   * Help requests go to the front of the queue, together with the withdrawals made before them. A withdrawal that is
   * delayed on its way gets too late a timestamp, and would cancel a request that had passed it.
   *
   * Other withdrawals keep their place, because detection skips the metrics that one has passed.
   */
  const canWait = (batch) => !batch.help && !(hasWithdrawal(batch) && queue.some((one) => one.help && one.at >= batch.at));
  const byUrgency = (one, other) => canWait(one) - canWait(other) || one.at - other.at;

  function forget(batch) {
    queue = queue.filter((one) => one !== batch);
    try { localStorage.removeItem(run.keyPrefix + batch.id); } catch { /* it was never stored */ }
  }

  function lose(batch) {
    status.dropped += batch.rows?.length || 1;
    forget(batch);
    settle(batch, null);
  }

  /** Move a stored batch's times from its page's clock to this page's. Batches of older versions have no `lag`. */
  function redated(batch) {
    const by = batch.lag - lag() || 0;
    return { ...batch, at: batch.at + by, rows: batch.rows?.map(([type, value, at, kept]) => [type, value, at + by, kept]) };
  }

  /** Queue the batches that earlier pages left for this student and app. Delete expired ones, whoever owns them. */
  function recall() {
    try {
      for (const key of Object.keys(localStorage).filter((one) => one.startsWith("gaia|"))) {
        const text = localStorage.getItem(key);
        let batch = {};
        try { batch = redated(JSON.parse(text)); } catch { /* corrupt: it is removed below */ }
        const isWhole = batch.id && (batch.rows || batch.rating);
        if (!isWhole || !(Math.abs(now() - batch.at) < KEPT_MS)) localStorage.removeItem(key);
        else if (key.startsWith(run.keyPrefix)) queue.push({ ...batch, chars: text.length });
      }
    } catch { /* storage is unavailable */ }
    queue.sort(byUrgency);
  }

  // ---- sending

  function bodyOf(batch, mine) {
    const who = { student_id: mine.student, app_name: mine.app, session_id: batch.session };
    if (batch.rating) return JSON.stringify({ ...who, rating: batch.rating });
    const metrics = batch.rows.map(([metric_type, metric_value, at, kept], index) => {
      const metadata = { ...kept, age_ms: Math.max(0, Math.round(now() - at)) };
      if (!index) metadata.sdk = VERSION;
      return { ...who, metric_type, metric_value, metadata };
    });
    return JSON.stringify({ batch_id: batch.id, metrics });
  }

  const address = (path) => `${run.url}/api/v1/usability/${path}`;
  const headersOf = ({ secret }, body) => ({ Authorization: `Bearer ${secret}`, ...(body && { "Content-Type": "application/json" }) });

  /** Get a token from the app. A timeout, or an error page instead of a token, is retried like a network failure. */
  async function newToken(ask) {
    const said = String(await Promise.race([ask(), sleep(TIMEOUT_MS)])).trim();
    if (/^gaia\S+$/.test(said)) return said;
    throw warn("token() gave no token");
  }

  // Call the API. After a 401, get a new token and try a second time, if the app gave a token function. A second 401 is
  // thrown, like a network error.
  async function call(path, batch, isSecond) {
    const mine = run;
    if (mine.renew && (!mine.secret || isSecond)) mine.secret = await newToken(mine.renew);
    const body = batch && bodyOf(batch, mine); // only now, so that the ages include the wait for a token
    const patience = new AbortController(); // Safari 15 has no AbortSignal.timeout
    setTimeout(() => patience.abort(), TIMEOUT_MS);
    // The `cache` option would make Chromium send a preflight every time. The responses forbid caching anyway.
    const answer = await fetch(address(path), {
      ...DISCREET,
      method: body ? "POST" : "GET",
      headers: headersOf(mine, body),
      body,
      signal: patience.signal,
    });
    if (answer.status !== 401 || !mine.renew || mine !== run) return answer;
    // The app may have cached a token whose key is revoked. The batch is not at fault, so it waits for a better one.
    if (isSecond) throw answer;
    return call(path, batch, true);
  }

  /** Send the queued batches in order, one at a time. After a failure, back off exponentially with full jitter. */
  async function send() {
    const mine = run;
    if (!mine || mine.isBusy) return;
    mine.isBusy = true;
    while (mine === run && queue.length && now() >= mine.waitUntil) {
      const batch = queue[0];
      if (now() - batch.at > KEPT_MS) {
        lose(batch);
        continue;
      }
      let code = 0;
      let said = null;
      let atLeastMs = 0;
      try {
        const answer = await call(batch.rating ? "ratings" : "metrics", batch);
        code = answer.status;
        atLeastMs = answer.headers.get("Retry-After") * 1000 || 0;
        said = await answer.json();
      } catch { /* a network error (`code` is still 0), or a body that is not JSON */ }
      if (mine !== run) break;
      // Once another student has signed in from another tab, the app hands out that student's tokens. The batch is not
      // at fault, so it waits for the next token. A rating is refused with 403, and metrics one by one.
      const isForeign = mine.renew && (code === 403 || /student_id|app_name/.test(said?.rejected?.[0]?.loc));
      if (isForeign) {
        mine.secret = "";
        mine.refused = said && batch; // a 403 without JSON comes from a proxy, which knows nothing about the token
      }
      // A success without its body is retried too, because the body has the id of a help request.
      if (isForeign || (code < 300 && !said) || code === 408 || code === 429 || code >= 500) {
        mine.tries += 1;
        mine.notBefore = now() + atLeastMs;
        mine.waitUntil = mine.notBefore + Math.random() * Math.min(BACKOFF_MS, 1000 * 2 ** mine.tries);
      } else {
        mine.tries = 0;
        forget(batch);
        finish(batch, code, said);
      }
    }
    mine.isBusy = false;
  }

  function finish(batch, code, said) {
    const size = batch.rows?.length || 1;
    const refused = code >= 300 ? size : said?.rejected?.length || 0;
    status.sent += size - refused;
    status.rejected += refused;
    if (refused && run.debug) warn(`${refused} refused (${code})`, said);
    settle(batch, said?.help_requests?.[0]);
  }

  /**
   * Hand the queue to the browser, because the page may be closing. Batches stay queued until a response confirms them.
   */
  function beacon() {
    if (!run.secret) return;
    const to = `${address("metrics")}?key=${run.secret}`; // keys and tokens need no escaping
    let chars = 0;
    for (const batch of queue) {
      const body = bodyOf(batch, run);
      chars += body.length;
      if (chars > BEACON_CHARS) break;
      const parting = { ...DISCREET, method: "POST", body, keepalive: true };
      if (batch.rating) fetch(address("ratings"), { ...parting, headers: headersOf(run, body) }).catch(() => {});
      // Under a strict Referrer-Policy, WebKit and Firefox send `Origin: null` with sendBeacon, and no key allows that.
      else if ("keepalive" in Request.prototype) fetch(to, parting).catch(() => {});
      else navigator.sendBeacon?.(to, body); // Firefox before 133
    }
    run.waitUntil = Math.max(run.waitUntil, now() + 5000);
  }

  /** Skip the backoff and send now, though never before the server's Retry-After. */
  function hurry() {
    run.waitUntil = run.notBefore;
    send();
  }

  // ---- help requests

  // If the batch is a help request, start polling its state, or report null if the server gave it no id.
  function settle(batch, id) {
    const tell = run.asking.get(batch.id);
    run.asking.delete(batch.id);
    if (tell) id ? follow(id, tell) : tell(null);
  }

  /**
   * Send a help request in parallel with the request in flight, which may hang. The batch stays queued, and the server
   * ignores the later duplicate.
   *
   * Skip this while the withdrawal of an earlier help request is queued, because the new request must not pass it.
   */
  async function overtake(batch) {
    if (queue.some(hasWithdrawal)) return;
    try {
      const answer = await call("metrics", batch);
      settle(batch, (await answer.json()).help_requests[0]);
    } catch { /* failed or rejected: it is still sent from the queue */ }
  }

  /** Poll a help request's state at growing intervals, and pass each change to `tell`. */
  async function follow(id, tell) {
    const mine = run;
    let until = now() + HELP_MS;
    let state = "sent";
    tell(state);
    for (let waitMs = 1000; mine === run && now() < until; waitMs = Math.min(waitMs * 1.3, 10000)) {
      await sleep(waitMs * (0.8 + 0.4 * Math.random()));
      if (mine !== run) break;
      try {
        const answer = await call(`help-requests/${id}`);
        if (answer.status === 403 || answer.status === 404) break;
        const found = answer.ok ? await answer.json() : { state };
        if (found.unanswered) return tell(null);
        if (found.state !== state) {
          tell(state = found.state);
          until = now() + (state === "done" ? UNDO_MS : HELP_MS);
        }
      } catch { /* network error: poll again */ }
    }
    if (state === "sent") tell(null);
  }

  // ---- listening

  function listen(target, types, heard) {
    for (const type of types.split(" ")) {
      target.addEventListener(type, (event) => {
        if (!closest(event, "[data-gaia-off]")) heard(event);
      }, { capture: true, passive: true, signal: run.ending.signal });
    }
  }

  /** Count key presses. Only the kind of key is checked (a character, Backspace or Delete), never which character. */
  function listenToKeys() {
    let isUnnamed = false; // on-screen keyboards do not name the key, so the kind of input event is counted instead
    const isSecret = (event) => closest(event, "[type=password]");
    listen(document, "keydown", (event) => {
      isUnnamed = event.key === "Unidentified" || event.key === "Process";
      if (isSecret(event) || event.ctrlKey || event.metaKey) return;
      if (event.key?.length === 1) count("keypress", 1);
      else if (event.key === "Backspace" || event.key === "Delete") count("backspace", 1);
    });
    // An editor that uses EditContext has no input event, so its key is counted when it is released.
    listen(document, "input keyup", (event) => {
      // WebKit finishes every composed character, such as é, by deleting its draft. That is not a correction.
      if (!isUnnamed || isSecret(event) || !(event.inputType || event.target.editContext)
        || event.inputType === "deleteCompositionText") return;
      isUnnamed = false; // count one key press, however many input events it causes
      count(/^delete/.test(event.inputType) ? "backspace" : "keypress", 1);
    });
  }

  function listenToMovement() {
    let last = null;
    let scrolledAt = 0;
    let playedAt = 0;
    // A finger moves from tap to tap. On a canvas that is often all there is to see, because games cancel the click.
    listen(document, "pointermove pointerdown", (event) => {
      if (!event.isPrimary) return;
      if (last) count("mouse_movement", distance(event, last));
      last = event;
    });
    listen(document, "scroll wheel", (event) => { // a scroll event does not leave a shadow tree
      if (event.timeStamp - scrolledAt < 100) return;
      scrolledAt = event.timeStamp;
      count("scrolling", 1);
    });
    // A student who is watching or listening is not idle, so playback counts as navigation. Looping media is
    // decoration.
    listen(document, "timeupdate", (event) => {
      if (event.target.loop || !document.hasFocus() || now() - playedAt < PLAYING_MS) return;
      playedAt = now();
      watched("navigation", 1);
    });
  }

  /** Return whether the clicked button is meant for repeated clicks. Its label is only matched, never kept or sent. */
  function isStepper(event) {
    const button = closest(event, BUTTONS);
    // A button around a slot is labelled by its web component.
    return [button, button?.querySelector("slot:not([name])")?.getRootNode().host].some((one) => one && [
      ...["aria-label", "title", "rel", "id", "class", "name"].map((name) => one.getAttribute(name)),
      one.textContent.trim().slice(0, 24),
    ].some((label) => REPEATED.test(label)));
  }

  function isSelecting(event) {
    const selection = getSelection();
    return selection?.type === "Range" && selection.containsNode(event.target, true);
  }

  function listenToClicks() {
    let recent = [];
    let isRaging = false;
    let latest = null; // the last click, to which a script error is attributed
    const waiting = new Set(); // clicks that have had no visible effect yet
    // The page is watched from the press on, because an on-screen keyboard, for one, has responded before the click.
    let isWatching = false;
    const answered = () => {
      isWatching = false;
      waiting.forEach((click) => clearTimeout(click.timer));
      waiting.clear();
      observer.disconnect();
    };
    const observer = new MutationObserver(answered);
    const watch = () => {
      isWatching = true;
      observer.observe(document, { subtree: true, childList: true, attributes: true, characterData: true });
    };

    function rage(event, where) {
      const at = event.timeStamp;
      isRaging &&= recent.some((one) => at - one.timeStamp < RAGE.ms);
      recent = recent.filter((one) => at - one.timeStamp < RAGE.ms && distance(one, event) < RAGE.px);
      if (!event.detail || closest(event, FIELDS) || isStepper(event) || isSelecting(event)) return;
      recent.push(event);
      if (recent.length < RAGE.clicks || isRaging) return;
      isRaging = true; // report once per burst
      watched("rage_click", 1, where);
    }

    function dead(event, where, click) {
      if (closest(event, `${FIELDS},a[href],[disabled],[aria-disabled=true]`) || isSelecting(event)) return;
      waiting.add(click);
      click.timer = setTimeout(() => {
        waiting.delete(click);
        watched("dead_click", 1, where);
      }, DEAD_MS);
    }

    function failed() {
      if (!latest || latest.hasFailed || now() - latest.at > ERROR_MS) return;
      latest.hasFailed = true;
      clearTimeout(latest.timer);
      waiting.delete(latest);
      watched("error_click", 1, latest.where);
    }

    listen(document, "pointerdown keydown", watch);
    listen(document, "click", (event) => {
      if (event.button || !event.isTrusted) return;
      const of = (name) => closest(event, `[data-gaia-${name}]`)?.getAttribute(`data-gaia-${name}`) || undefined;
      const where = { element: of("element"), item: of("item") };
      count("click", 1);
      latest = { at: now(), where };
      rage(event, where);
      // Changes inside a shadow tree cannot be observed from here, so a click in a web component is never judged dead.
      if (isWatching && !event.composedPath().some((node) => node.shadowRoot)) dead(event, where, latest);
    });
    listen(document, "scroll", () => { recent = []; }); // paging through a list by its arrow is not rage clicking
    listen(document, "scroll submit play", answered);
    listen(document, "focusin", () => { if (latest && now() - latest.at < ERROR_MS) answered(); });
    listen(document, "selectionchange", () => { if (getSelection().type === "Range") answered(); });
    listen(window, "popstate hashchange pagehide", answered);
    addEventListener("error", failed, { signal: run.ending.signal });
    addEventListener("unhandledrejection", failed, { signal: run.ending.signal });
    run.ending.signal.addEventListener("abort", answered);
  }

  /** Report when the student leaves the page or returns. Return a function that checks for a return. */
  function listenToAttention() {
    let wasHere; // a frame is in front without the focus until the student first clicks in it
    let coming;
    const look = () => {
      const is = !document.hidden && document.hasFocus();
      if (is === isHere) return;
      clearTimeout(coming);
      fold(); // counts dated after a blur would look as if the student had returned
      if (isHere) watched("blur", 1);
      else if (isHere === false) coming = setTimeout(watched, SWAP_MS, "focus", 1);
      else if (is) watched("focus", 1);
      isHere = is;
      wasHere ||= is;
    };
    look();
    listen(window, "focus blur", (event) => { if (event.target === window) look(); });
    listen(document, "visibilitychange", () => {
      look();
      if (document.hidden) leave();
      else hurry();
    });
    // A pointer that crosses an unfocused page counts as activity, so the absence begins again when it leaves.
    listen(document, "mouseout", (event) => {
      if (isHere || !wasHere || event.relatedTarget) return;
      fold();
      watched("blur", 1);
    });
    // Not for leaving: a late `blur` could follow the `focus` of the page that the student has gone to.
    return () => isHere || look();
  }

  function leave() {
    fold();
    seal();
    beacon();
  }

  function tick(lookForReturn) {
    lookForReturn(); // after Back from another site, Firefox gives the page the focus only once all its events have fired
    fold();
    // While batches are queued, let the next one fill up. Otherwise, when a school's network comes back, each student
    // would send hundreds of small batches.
    if ((run.ticks += 1) % (queue.length ? BEHIND_S : EVERY_S) === 0) seal();
    send();
  }

  // ---- the public API

  /** Start tracking, after stopping any earlier run. Throws a TypeError if an option is missing or invalid. */
  function init(options) {
    const { url, app, student, token, key, auto = true } = options || {};
    if (!/^https?:\/\//.test(url)) throw new TypeError("GAIA.init: url must be like https://gaia.example");
    for (const [name, value] of Object.entries({ app, student })) {
      if (!isId(value) || value.length > 50) throw new TypeError(`GAIA.init: ${name} must be 1 to 50 of A-Z a-z 0-9 . _ : / -`);
    }
    // A promise or a parsed response would get 401 for every batch.
    if (typeof (token || key || null) === "object") throw new TypeError("GAIA.init: token or key must be a string or function");
    stop();
    const keyPrefix = `gaia|${app}|${student}|`;
    let session = newId();
    try {
      session = sessionStorage.getItem(keyPrefix) || session;
      // End the session of any student who used this tab before.
      for (const name of Object.keys(sessionStorage)) if (name.startsWith(`gaia|${app}|`)) sessionStorage.removeItem(name);
      sessionStorage.setItem(keyPrefix, session);
    } catch { /* storage is unavailable: each page is its own session */ }
    run = {
      ...options, url: url.replace(/\/+$/, ""), keyPrefix, session,
      ...(typeof token === "function" ? { renew: token } : { secret: token || key }),
      rowChars: 150 + app.length + student.length + session.length,
      ending: new AbortController(), asking: new Map(), waitUntil: 0, notBefore: 0, tries: 0, ticks: 0,
    };
    status = { sent: 0, rejected: 0, dropped: 0 };
    recall();
    if (auto) {
      listenToKeys();
      listenToMovement();
      listenToClicks();
    }
    listen(window, "pagehide", leave);
    listen(window, "online", hurry);
    // Another tab has delivered or replaced a rating that this one has a copy of. The copy could overwrite a later one.
    listen(window, "storage", (change) => {
      queue = queue.filter((one) => !one.rating || run.keyPrefix + one.id !== change.key);
    });
    run.timer = setInterval(tick, 1000, listenToAttention());
    send();
  }

  /** Stop tracking: remove the listeners, and hand the queued batches to the browser for delivery. */
  function stop() {
    if (!run) return;
    // Without a blur, a student who signs out would seem to sit idle. The next run's focus is a return, and follows it.
    fold();
    if (isHere) watched("blur", 1);
    isHere = false;
    leave();
    run.ending.abort();
    clearInterval(run.timer);
    run.asking.forEach((tell) => tell(null));
    run = null;
    queue = [];
    counts = {};
    place = {};
  }

  /** Set the current item and skill, to which later metrics are attributed. This may come before `init`. */
  function item(id, skill) {
    fold();
    place = { item: id, skill };
  }

  /** Report an answer: {correct, item, skill, attempt, similar, duration_ms}. */
  function attempt(given) {
    if (!isFlag(given?.correct)) return warn("attempt needs correct: true or false");
    return track("answer", given.correct ? 1 : 0, given);
  }

  /** Report that a hint was shown: {level, item, skill, is_bottom, duration_ms}. */
  function hint({ level = 1, ...more } = {}) { track("hint", level, { hint_level: level, ...more }); }

  /** Report any other metric: a type that the API knows, or one that the app has registered. */
  function track(type, value = 1, given) {
    if (!isId(type) || !Number.isFinite(value)) return warn("track needs a metric type and a number");
    return watched(type, value, given);
  }

  /**
   * Send a help request. This works even when tracking is off, because the student chose to ask.
   *
   * `tell` is called with each new state: "sent", "seen", "coming", "done", or null if nobody will respond. The
   * returned promise resolves to the first state after "sent".
   */
  function helpPlease(tell = () => {}, given) {
    return new Promise((resolve) => {
      const report = (state) => {
        queueMicrotask(() => tell(state)); // so that an exception in the callback cannot stop the sending
        if (state !== "sent") resolve(state);
      };
      if (!isOurs()) return report(null);
      fold();
      seal();
      add("help_request", 1, given);
      const batch = seal(true);
      run.asking.set(batch.id, report);
      if (run.isBusy) overtake(batch);
      hurry();
    });
  }

  /** Send the student's rating of this session, from 1 to 5. A second rating replaces the first. */
  function rate(stars) {
    if (!isOurs() || ![1, 2, 3, 4, 5].includes(stars)) return warn("rate needs a whole number from 1 to 5");
    // Drop earlier unsent ratings. When the page closes the whole queue is sent at once, and they might arrive last.
    queue.filter((one) => one.rating && one.session === run.session).forEach(forget);
    enqueue({ rating: stars });
    return hurry();
  }

  globalThis.GAIA = {
    version: VERSION, init, stop, item, attempt, hint, track, helpPlease, rate,
    flush: () => { if (run) { fold(); seal(); hurry(); } },
    status: () => ({ ...status, queued: queue.length }),
  };
})();
