// Sends requests to the control API, and keeps the latest answers.
//
// The token travels in a header and never in a cookie, so a request that another site causes has no rights.

let token = sessionStorage.getItem("token") ?? "";
// How far the server's clock is ahead of the browser's, in milliseconds.
let skew = 0;
// When the status last arrived, by the server's clock.
let answered = null;

// The latest answers. One whose request has failed is null, and `failures` has the reason.
const known = { status: null, sessions: null, reservations: null, space: null, snapshots: null, events: [] };
const failures = new Map();

function setToken(value) {
  token = value;
  sessionStorage.setItem("token", token);
}

const serverTime = () => Date.now() + skew;

// The server has rejected the token.
class Denied extends Error {}
// No answer has arrived.
class Silent extends Error {}
// The server has answered with an error.
class Refused extends Error {
  constructor({ error, code, cause, overridden_by, remedies = [] }, status) {
    super(cause ?? error);
    this.status = status;
    this.code = code;
    this.overriddenBy = overridden_by;
    this.remedies = remedies;
  }
}

// A header consists of bytes, and cannot have control characters. Whether the token is valid is for the server to say.
const headerText = text =>
  String.fromCharCode(...new TextEncoder().encode(text.slice(0, 4096))).replace(/[\0-\x1f\x7f]/g, encodeURIComponent);

async function send(path, options) {
  const headers = new Headers(token ? { Authorization: `Bearer ${headerText(token)}` } : {});
  const silent = () => { throw new Silent("the server did not answer"); };
  const answer = await fetch(path, { headers, cache: "no-store", ...options }).catch(silent);
  if (answer.status === 401) throw new Denied("the token is not valid any more");
  const text = await answer.text().catch(silent);
  // A proxy sends its own errors.
  const isJson = answer.headers.get("Content-Type")?.startsWith("application/json");
  if (!isJson) throw new Refused({ error: `the answer was ${answer.status} ${answer.statusText}` });
  const body = JSON.parse(text);
  if (!answer.ok) throw new Refused(body, answer.status);
  // The header has whole seconds, so a small difference means nothing.
  const ahead = Date.parse(answer.headers.get("Date")) - Date.now();
  skew = Math.abs(ahead) > 3000 ? ahead : 0;
  return { ...body, mayPost: answer.headers.get("Allow")?.includes("POST") ?? false };
}

// Every GET has a time limit, because a server that hangs or loses power never closes the connection.
const get = (path, limit) => send(path, { signal: AbortSignal.timeout(limit) });
const post = (path, request) => send(path, { method: "POST", body: JSON.stringify(request) });

// Fetches a part without which the rest of the page is still right.
async function getPart(what, path, limit) {
  try {
    const answer = await get(path, limit);
    failures.delete(what);
    return answer;
  } catch (error) {
    if (error instanceof Denied) throw error;
    failures.set(what, `Cannot show ${what}: ${error.message}`);
    return null;
  }
}
