// Tests of how two tabs share a paired session: `node --test tests/web`.

import assert from "node:assert/strict";
import { test } from "node:test";

const KEY = "formation-session";
const stored = new Map();
const requests = [];
Object.assign(globalThis, {
  location: { protocol: "https:", hash: "", search: "" },
  history: { replaceState() {} },
  localStorage: { getItem: (key) => stored.get(key) ?? null, setItem: (key, value) => stored.set(key, value) },
  fetch: (path) => new Promise((resolve) => requests.push({ path, answer: (value) => resolve(Response.json(value)) })),
});
globalThis.navigator ??= {};
const { signIn } = await import("../../formation/node/features/dashboard/web/wire.js");

for (const before of [[], [[KEY, "old"]]]) {
  test(`a late response keeps another tab's new session, with ${before.length} stored before`, async () => {
    stored.clear();
    for (const [key, value] of before) stored.set(key, value);
    signIn();
    stored.set(KEY, "new");
    requests.pop().answer({ session: "old", bookmark: "half" });
    await new Promise((resolve) => setTimeout(resolve, 100));
    assert.deepEqual([stored.get(KEY), requests.splice(0)], ["new", []]);
  });
}
