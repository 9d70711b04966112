// The browser's client for the node's API.
//
// The session is sent as a header, and all windows share it. Streams are polled, so that no window holds a connection; see feeds.py.

const KEY = "formation-session";
// `Authorization` would replace the password of a proxy. A browser sends this one on after a redirect, so none is followed.
const HEADER = "formation-session";
const RIGHTS_KEY = "formation-rights";
// With a cookie, this part of the address restores a session that the browser has deleted. See bookmarks.py.
const BOOKMARK_KEY = "device";
export const IS_PAIRED = globalThis.location?.protocol === "https:";
const storage = globalThis.localStorage;
// The pauses after a piece of a stream, and after a poll that has found none.
const FEED_BUSY_MS = 150;
const FEED_IDLE_MS = 500;
// A node that hangs would otherwise end a stream without an error.
const FEED_TIMEOUT_MS = 30_000;

export class ApiError extends Error {
  constructor(status, { code = "proxy", detail = `a proxy has responded with status ${status}`, hint = "reload the page" } = {}) {
    super(detail);
    Object.assign(this, { status, code, hint });
  }

  /** A proxy in front of the node may ask for its own sign-in, which does not end the session. */
  get isSignedOut() {
    return this.status === 401 && this.code === "denied";
  }
}

/** Exchange the ticket in the URL, if any, for a session, and remove it from the URL. Returns whether a session exists. */
export async function signIn() {
  const ticket = /^#sign-in=([\w-]+)$/u.exec(location.hash)?.[1];
  if (ticket) {
    history.replaceState(null, "", "#/");
    const answer = await askForSession("sign-in", { body: ticket });
    const earlier = hasSession() && authorization();
    if (answer) keepSession(answer);
    // The node would otherwise list a session that no browser has.
    if (answer && earlier) await request("sign-out", undefined, { method: "POST", headers: earlier }).catch(() => {});
  } else if (IS_PAIRED && !hasSession()) {
    const answer = await askForSession("resume", { body: new URLSearchParams(location.search).get(BOOKMARK_KEY) });
    // Another tab may have paired meanwhile.
    if (answer && !hasSession()) keepSession(answer);
  } else if (IS_PAIRED) {
    // This renews the cookie and the address. The page need not wait for it.
    askForSession("resume", { headers: authorization() });
  }
  return hasSession();
}

export function hasSession() {
  return storage.getItem(KEY) !== null;
}

/** Return a session and its rights, or null if the node gives none. Its bookmark goes into the page's address. */
async function askForSession(path, options) {
  const response = await fetch(path, { method: "POST", redirect: "error", ...options }).catch(() => null);
  if (!response?.ok) return null;
  const { bookmark, ...answer } = await response.json();
  if (bookmark) history.replaceState(null, "", `?${BOOKMARK_KEY}=${bookmark}${location.hash}`);
  return answer;
}

function keepSession({ session, ...given }) {
  storage.setItem(RIGHTS_KEY, JSON.stringify(given));
  storage.setItem(KEY, session);
  // A browser may otherwise delete the storage when its disk is nearly full.
  if (IS_PAIRED) navigator.storage?.persist?.().catch(() => {});
}

export function signOut() {
  storage.removeItem(KEY);
}

/** What the session may do. This only decides what the page offers; the node checks each request. */
export function rights() {
  return { account: "", may_act: false, consoles: [], ...JSON.parse(storage.getItem(RIGHTS_KEY) ?? "{}") };
}

export function dropConsoles() {
  storage.setItem(RIGHTS_KEY, JSON.stringify({ ...rights(), consoles: [] }));
}

function authorization() {
  return { [HEADER]: storage.getItem(KEY) };
}

async function request(path, signal, more = {}) {
  const headers = authorization();
  let response;
  try {
    response = await fetch(path, { headers, signal, cache: "no-store", redirect: "error", ...more });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ApiError(0, { code: "unavailable", detail: "cannot reach the node", hint: "check it with formation status" });
  }
  if (response.ok) return response;
  // Another window has signed in again meanwhile.
  if (response.status === 401 && hasSession() && headers[HEADER] !== storage.getItem(KEY)) return request(path, signal, more);
  throw new ApiError(response.status, await response.json().catch(() => ({})));
}

export async function get(path, signal) {
  return (await request(path, signal)).json();
}

export async function post(path, body) {
  return request(path, undefined, { method: "POST", body });
}

/** Yield the chunks of a streaming response. Throws if the connection breaks. */
export async function* pieces(path, signal) {
  const { id } = await (await post("feeds", `/${path}`)).json();
  // This also runs when the page is closed, which its timers do not outlive.
  const close = () => request(`feeds/${id}`, undefined, { method: "DELETE", keepalive: true }).catch(() => {});
  if (signal.aborted) close();
  signal.addEventListener("abort", close);
  try {
    for (;;) {
      const response = await request(`feeds/${id}`, AbortSignal.any([signal, AbortSignal.timeout(FEED_TIMEOUT_MS)]));
      if (response.status === 204) return;
      const bytes = new Uint8Array(await response.arrayBuffer());
      if (bytes.length) yield bytes;
      await new Promise((resolve) => setTimeout(resolve, bytes.length ? FEED_BUSY_MS : FEED_IDLE_MS));
    }
  } finally {
    signal.removeEventListener("abort", close);
  }
}

/** Yield the values of a response of JSON lines, in the batches in which they arrive. */
export async function* batches(path, signal) {
  const decoder = new TextDecoder();
  let rest = "";
  for await (const bytes of pieces(path, signal)) {
    const lines = (rest + decoder.decode(bytes, { stream: true })).split("\n");
    rest = lines.pop();
    yield lines.map((line) => JSON.parse(line));
  }
}

/** Parses the subset of server-sent events (WHATWG HTML section 9.2) that the node sends into `{kind, cursor, data}`. */
export class EventReader {
  #text = "";
  #decoder = new TextDecoder();

  constructor(cursor = "") {
    this.cursor = cursor;
  }

  feed(bytes) {
    const blocks = (this.#text + this.#decoder.decode(bytes, { stream: true })).split("\n\n");
    this.#text = blocks.pop();
    return blocks.map((block) => this.#parse(block)).filter((event) => event !== null);
  }

  #parse(block) {
    let kind = "";
    let data = "";
    for (const line of block.split("\n")) {
      if (line.startsWith("id: ")) this.cursor = line.slice(4);
      else if (line.startsWith("event: ")) kind = line.slice(7);
      else if (line.startsWith("data: ")) data += line.slice(6);
    }
    if (!data) return null;
    try {
      return { kind, cursor: this.cursor, data: JSON.parse(data) };
    } catch {
      return null;
    }
  }
}
