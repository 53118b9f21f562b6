// Sends requests to the control API.
//
// The token travels in a header and never in a cookie, so a request that another site causes has no rights.

let token = sessionStorage.getItem("token") ?? "";
// How far the server's clock is ahead of the browser's, in milliseconds.
let skew = 0;

function setToken(value) {
  token = value;
  sessionStorage.setItem("token", token);
}

const serverTime = () => Date.now() + skew;

class Denied extends Error {}
class Refused extends Error {}

async function send(path, options) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const answer = await fetch(path, { headers, cache: "no-store", ...options });
  if (answer.status === 401) throw new Denied("The token is not valid any more. Reload the page.");
  const body = await answer.json();
  if (!answer.ok) throw new Refused(body.error);
  // The header has whole seconds, so a small difference means nothing.
  const ahead = Date.parse(answer.headers.get("Date")) - Date.now();
  skew = Math.abs(ahead) > 3000 ? ahead : 0;
  return { body, mayPost: answer.headers.get("Allow")?.includes("POST") ?? false };
}

// Every GET has a time limit, because a server that hangs or loses power never closes the connection.
const get = (path, limit) => send(path, { signal: AbortSignal.timeout(limit) });
const post = (path, request) => send(path, { method: "POST", body: JSON.stringify(request) });
