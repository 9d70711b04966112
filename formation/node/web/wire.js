// The node's API from a browser: a session for each request, answers in JSON, streams piece by piece.
//
// The session is kept for this window alone and is sent as a header. `EventSource` cannot send headers, so the event stream is
// read by `fetch` as well.

const KEY = "formation-session";
const CONSOLES_KEY = "formation-consoles";

export class ApiError extends Error {
  constructor(status, { code = "failed", detail = "the node failed to answer", hint = "" } = {}) {
    super(detail);
    Object.assign(this, { status, code, hint });
  }
}

/** Hand in the ticket that the address brought, if any, and take it out of the address. Whether somebody is signed in. */
export async function signIn() {
  const ticket = /^#sign-in=([\w-]+)$/u.exec(location.hash)?.[1];
  if (ticket) {
    history.replaceState(null, "", "#/");
    const answer = await fetch("sign-in", { method: "POST", body: ticket });
    if (answer.ok) {
      const { session, consoles } = await answer.json();
      sessionStorage.setItem(KEY, session);
      sessionStorage.setItem(CONSOLES_KEY, JSON.stringify(consoles));
    }
  }
  return sessionStorage.getItem(KEY) !== null;
}

export function signOut() {
  sessionStorage.removeItem(KEY);
}

/** Whether this window was given leave to type into a VM. */
export function hasConsole(id) {
  return JSON.parse(sessionStorage.getItem(CONSOLES_KEY) ?? "[]").includes(id);
}

export function dropConsoles() {
  sessionStorage.removeItem(CONSOLES_KEY);
}

async function ask(path, signal, more = {}) {
  const headers = { authorization: `Bearer ${sessionStorage.getItem(KEY)}` };
  let answer;
  try {
    answer = await fetch(path, { headers, signal, cache: "no-store", ...more });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ApiError(0, { code: "unavailable", detail: "the node does not answer", hint: "is it running? formation status" });
  }
  if (answer.ok) return answer;
  throw new ApiError(answer.status, await answer.json().catch(() => ({})));
}

export async function get(path, signal) {
  return (await ask(path, signal)).json();
}

export async function post(path, body) {
  await ask(path, undefined, { method: "POST", body });
}

/** The bytes of an endless answer; ends when the node ends it, and throws when it breaks off. */
export async function* pieces(path, signal) {
  const reader = (await ask(path, signal)).body.getReader();
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      yield value;
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** Server-sent events (WHATWG HTML section 9.2) as far as our node writes them; `{kind, cursor, data}` each. */
export class EventReader {
  #text = "";
  #decoder = new TextDecoder();
  cursor = "";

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
