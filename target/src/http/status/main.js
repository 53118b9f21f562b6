// Polls the server, and says whether it answers.

// A silent server is reported after at most PAUSE + STATUS_LIMIT. Times are in milliseconds.
const PAUSE = 2000;
const STATUS_LIMIT = 5000;
const EVENTS_WAIT = 25000;
// Listing space reads files, which may be slow.
const SPACE_LIMIT = 60000;

// Ends the polls that use the previous token.
let polls = new AbortController();
let answered = null;
let lastEvent = 0;
// The process whose events are listed.
let server = null;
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

function showState(text, kind) {
  at("state").textContent = text;
  at("state").className = `state ${kind}`;
  document.title = kind === "good" ? "Lunkeep" : `Lunkeep: ${text}`;
}

function showStale(isStale) {
  document.body.classList.toggle("stale", isStale);
  at("stale").hidden = !isStale;
  if (!isStale) return;
  showState("server not responding", "bad");
  const since = answered ? ` since ${clock(answered)}, so this page is out of date` : "";
  at("stale").textContent = `No answer${since}. Check the server and the network.`;
}

function showHealth(status) {
  const states = status.targets.flatMap(target =>
    [...target.luns.map(lun => lun.health?.state), ...target.failed_luns.map(() => "failed")]);
  const worst = ["failed", "stalled", "low_space"].find(name => states.includes(name));
  const mode = status.draining ? "draining" : "serving";
  if (!worst) return showState(mode, status.draining ? "warn" : "good");
  const [label, kind] = HEALTH[worst];
  showState(`${mode}, ${count(states.filter(name => name === worst).length, "LUN")} ${label}`, kind);
}

function askForToken() {
  polls.abort();
  showStale(false);
  showState("token required", "warn");
  at("main").hidden = true;
  at("door").hidden = false;
  at("refused").textContent = token ? "Invalid token." : "";
}

async function pollStatus() {
  // A gateway refuses to show reservations that it cannot confirm.
  const confirmed = get("/v1/reservations", STATUS_LIMIT).catch(() => ({ body: { luns: [] } }));
  const requests = ["/v1/status", "/v1/sessions"].map(path => get(path, STATUS_LIMIT));
  const [status, sessions, reservations] = (await Promise.all([...requests, confirmed])).map(answer => answer.body);
  targets = status.targets;
  if (server !== status.pid) {
    // The events come first, because they give the nodes their colours.
    const { body } = await get("/v1/events", STATUS_LIMIT);
    clearEvents();
    showEvents(body.events);
    lastEvent = body.last;
    server = status.pid;
  }
  answered = serverTime();
  at("main").hidden = false;
  at("about").textContent = `${status.version} · process ${status.pid} · ${status.portals.join("  ")}`;
  showStale(false);
  showHealth(status);
  noteCurrentHolders();
  showLanes();
  showLuns(status, reservations, sample(status));
  showSessions(sessions);
  showCharts();
  document.body.dataset.rounds = Number(document.body.dataset.rounds ?? 0) + 1;
}

// Apart from the status, because these requests read files, which may hang.
async function pollSpace() {
  const { body, mayPost } = await get("/v1/luns", SPACE_LIMIT);
  if (mayChange !== mayPost) refresh();
  mayChange = mayPost;
  const isStalled = body.luns.some(lun => lun.state === "stalled");
  showSpace(body, isStalled ? [] : (await get("/v1/snapshots", SPACE_LIMIT)).body.snapshots);
}

async function pollEvents() {
  if (server === null) return;
  const after = lastEvent;
  const { body } = await get(`/v1/events?after=${after}&wait=${EVENTS_WAIT / 1000}`, EVENTS_WAIT + STATUS_LIMIT);
  // A restarted server numbers its events anew, even if it has the same process ID.
  if (body.last < after) server = null;
  if (server === null || after !== lastEvent) return;
  lastEvent = body.last;
  showEvents(body.events);
  if (body.events.some(event => !event.routine)) refresh();
}

async function repeat(signal, poll, pause, onFailure) {
  while (!signal.aborted) {
    // A refresh that is asked for during the poll must not be lost.
    const due = pause();
    try {
      await poll();
      await Promise.all([due, sleep(200)]);
    } catch (error) {
      if (signal.aborted) return;
      if (error instanceof Denied) return askForToken();
      onFailure();
      await sleep(PAUSE);
    }
  }
}

function start() {
  polls.abort();
  polls = new AbortController();
  mayChange = false;
  at("door").hidden = true;
  const reloadEvents = () => { server = null; };
  repeat(polls.signal, pollStatus, () => untilRefresh(PAUSE), () => showStale(true));
  repeat(polls.signal, pollSpace, () => untilRefresh(2 * PAUSE), () => {});
  repeat(polls.signal, pollEvents, () => null, reloadEvents);
}

at("login").addEventListener("submit", event => {
  event.preventDefault();
  setToken(at("token").value.trim());
  start();
});
at("change").addEventListener("submit", event => {
  event.preventDefault();
  confirmDialog().then(refresh);
});
at("main").addEventListener("click", event => event.target.dataset.control && openDialog(event.target.dataset));
at("cancel").addEventListener("click", () => at("dialog").close());
at("routine").addEventListener("change", filterEvents);
// Browsers slow the timers of hidden pages.
document.addEventListener("visibilitychange", refresh);

// A plus sign is one here, and no space as in a form: Base64 has it.
const given = new URLSearchParams(location.hash.slice(1).replaceAll("+", "%2B")).get("token");
if (given) {
  setToken(given);
  history.replaceState(null, "", location.pathname);
}
start();
