// Polls the server, and says whether it answers. The server decides what is true; the page only displays it.
//
// No request waits for news: a browser has six connections to a server, which all its tabs share.

// A silent server is reported after PAUSE + STATUS_LIMIT. Times are in milliseconds.
const PAUSE = 1000;
const STATUS_LIMIT = 5000;
// Listing space and snapshots reads files, which may be slow.
const FILES_PAUSE = 5000;
const FILES_LIMIT = 60000;

// Ends the polls that use the previous token.
let polls = new AbortController();
let lastEvent = 0;
const refreshes = new EventTarget();

const refresh = () => refreshes.dispatchEvent(new Event("refresh"));
const sleep = time => new Promise(done => setTimeout(done, time));

function untilRefresh(limit) {
  const signal = AbortSignal.timeout(limit);
  return new Promise(done => {
    refreshes.addEventListener("refresh", done, { signal, once: true });
    signal.addEventListener("abort", done);
  });
}

function show() {
  if (!known.status) return;
  const { version, pid, portals } = known.status;
  at("main").hidden = false;
  at("sign-out").hidden = !token;
  at("about").textContent = `${version} · process ${pid} · ${portals.join("  ")}`;
  const trail = trailOf(document.activeElement);
  const targets = selectTargets();
  if (at("stale").hidden) showProblems();
  showLanes(targets);
  showTargets(targets);
  showEvents(targets);
  showSessions(targets);
  showSpace();
  showCharts();
  restoreFocus(trail);
  revealAwaited();
}

function showStale(error) {
  document.body.classList.toggle("stale", Boolean(error));
  at("stale").hidden = !error;
  if (!error) return;
  const isSilent = error instanceof Silent;
  showState(isSilent ? "server not responding" : "status unknown", "bad");
  at("alarm").hidden = true;
  const cause = isSilent ? "No answer. Check the server and the network." : sentence(`cannot show the status: ${error.message}`);
  at("stale").textContent = cause + (answered ? ` This page is out of date since ${clock(answered)}.` : "");
}

function askForToken() {
  polls.abort();
  showStale(null);
  showState("token required", "warn");
  at("refused").textContent = token ? "Invalid token." : "";
  setToken("");
  known.status = null;
  at("dialog").close();
  for (const id of ["main", "alarm", "sign-out"]) at(id).hidden = true;
  at("door").hidden = false;
  at("token").select();
}

async function pollStatus(signal) {
  const [status, sessions, reservations] = await Promise.all([
    get("/v1/status", STATUS_LIMIT),
    get("/v1/sessions", STATUS_LIMIT),
    // A gateway refuses to show reservations that it cannot confirm.
    getPart("registrations", "/v1/reservations", STATUS_LIMIT),
  ]);
  // A restarted server may go on with the numbers of its events or start over, so its whole list replaces the old one.
  const isRestarted = status.started !== known.status?.started;
  const { events, last } = await get(`/v1/events?after=${isRestarted ? 0 : lastEvent}`, STATUS_LIMIT);
  if (signal.aborted) return;
  Object.assign(known, { status, sessions, reservations }, isRestarted && { events: [] });
  addEvents(events);
  lastEvent = last;
  // The list of LUNs says what must be rescued, so it follows a change of health at once.
  if (isRestarted || events.some(event => event.kind === "configuration" || event.kind === "health")) refresh();
  sample(status);
  showStale(null);
  answered = serverTime();
  show();
  document.body.dataset.rounds = Number(document.body.dataset.rounds ?? 0) + 1;
}

// Apart from the status, because these requests read files, which may hang. Hidden tabs leave the connections to others.
async function pollFiles(signal) {
  if (document.hidden && known.space) return;
  const space = await getPart("the space in use", "/v1/luns", FILES_LIMIT);
  if (signal.aborted) return;
  known.space = space;
  mayChange = space?.mayPost ?? mayChange;
  show();
  known.snapshots = await getPart("snapshots", "/v1/snapshots?partial=true", FILES_LIMIT);
  show();
}

async function repeat(signal, poll, pause) {
  while (!signal.aborted) {
    // A refresh that is asked for during the poll must not be lost.
    const due = untilRefresh(pause);
    try {
      await poll(signal);
    } catch (error) {
      if (signal.aborted) return;
      if (error instanceof Denied) return askForToken();
      showStale(error);
    }
    await Promise.all([due, sleep(200)]);
  }
}

function start() {
  polls.abort();
  polls = new AbortController();
  mayChange = false;
  at("door").hidden = true;
  repeat(polls.signal, pollStatus, PAUSE);
  repeat(polls.signal, pollFiles, FILES_PAUSE);
}

at("login").addEventListener("submit", event => {
  event.preventDefault();
  setToken(at("token").value.trim());
  start();
});
at("sign-out").addEventListener("click", () => {
  setToken("");
  location.replace(location.pathname);
});
at("change").addEventListener("submit", event => {
  event.preventDefault();
  confirmDialog().then(refresh);
});
at("main").addEventListener("click", event => {
  const element = event.target.closest("button, a");
  if (!element) return;
  const { control, list, fold, dismiss, reveal: lun } = element.dataset;
  event.preventDefault();
  if (lun) return reveal(lun);
  if (control) {
    failures.delete("change");
    openDialog(element);
  }
  if (list && !unabridged.delete(list)) unabridged.add(list);
  if (dismiss) notices.delete(dismiss);
  if (fold) folds().set(fold, element.getAttribute("aria-expanded") === "false");
  show();
});
at("filter").addEventListener("input", () => {
  unfoldedByFilter.clear();
  show();
});
at("cancel").addEventListener("click", () => at("dialog").close());
at("stop").addEventListener("click", cancelConversion);
at("fields").addEventListener("change", event => chosen.changed?.(chosen, event.target.name));
at("remedies").addEventListener("click", event => {
  const button = event.target.closest("[data-control]");
  if (button) openDialog(button);
});
// The browser returns the focus to the button that opened the dialog, but the change may have removed that.
at("dialog").addEventListener("close", () => {
  if (at("dialog").open) return;
  if (at("dialog").contains(document.activeElement)) document.activeElement.blur();
  restoreFocus(openerTrail);
});
at("routine").addEventListener("change", show);
// Browsers slow the timers of hidden pages.
document.addEventListener("visibilitychange", refresh);

// A plus sign is one here, and no space as in a form: Base64 has it.
const given = new URLSearchParams(location.hash.slice(1).replaceAll("+", "%2B")).get("token");
if (given) setToken(given);
history.replaceState(null, "", location.pathname);
start();
