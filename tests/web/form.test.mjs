// Tests of the deployment form, with a stand-in for the node: `node --test tests/web`.

import assert from "node:assert/strict";
import { test } from "node:test";

const requests = [];
let tasks = [];
Object.assign(globalThis, {
  location: { protocol: "http:", hash: "" },
  document: { hidden: false, getElementById: () => ({ focus() {}, scrollIntoView() {} }) },
  localStorage: { getItem: (key) => (key === "formation-rights" ? '{"may_act": true}' : "session") },
  async fetch(path, { method, body }) {
    if (method !== "POST") return Response.json(tasks);
    requests.push(body ? JSON.parse(body) : path);
    if (body) tasks = [{ id: "1", kind: "deploy", app: "shop", steps: [], question: { title: "", plan: [], cautions: [], verb: "Deploy" } }];
    return Response.json(tasks[0]);
  },
});
const web = "../../formation/node/features/dashboard/web";
const { Actions } = await import(`${web}/actions.js`);
const { deployPage } = await import(`${web}/deploy.js`);

const textOf = (node) => (typeof node === "object" ? node.children.map(textOf).join("|") : String(node));
const shown = (actions) => textOf(deployPage({ rights: { may_act: true } }, actions));
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

async function planned() {
  const actions = new Actions(() => {}, () => {});
  actions.edit("shop", { compose: "one\ntwo", version: "v", variables: ["A"] });
  await actions.deploy();
  return actions;
}

test("a change in the form withdraws its plan", async () => {
  const actions = await planned();
  assert.match(shown(actions), /needs your answer/u);
  actions.write({ compose: "other" });
  assert.doesNotMatch(shown(actions), /needs your answer/u);
  await pause(100);
  const sent = { kind: "deploy", app: "shop", compose: "one\ntwo", version: "v", variables: "", kept_variables: { A: null } };
  assert.deepEqual(requests.splice(0), [sent, "tasks/1/cancel", "tasks/1/dismiss"]);
});

test("a failed deployment returns to the form, with its texts and its errors", async () => {
  const actions = await planned();
  await actions.answer(tasks[0], true);
  assert.equal(location.hash, "#/app/shop");
  tasks = [{ ...tasks[0], question: null, error: { code: "usage", message: "Compose file, line 2: wrong", hint: "" } }];
  actions.keepPolling();
  await pause(100);
  const text = shown(actions);
  actions.stop();
  assert.deepEqual([location.hash, actions.draft.compose, text.includes("Line 2: wrong")], ["#/deploy", "one\ntwo", true]);
});
