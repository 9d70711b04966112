// Starts the owner's actions, and follows their tasks. The node keeps a task, so a reload or another device finds it again.

import { get, post } from "./wire.js";

const BUSY_POLL_MS = 700;
const IDLE_POLL_MS = 5000;
// A section appears only once its data has arrived.
const REVEAL_POLL_MS = 100;
const REVEAL_POLL_COUNT_MAX = 100;

export function isRunning(task) {
  return !task.result && !task.error;
}

export class Actions {
  /** The texts of the deployment form. They stay in memory only, because they may have secrets. */
  draft = { app: "", compose: "", version: "", variables: "", isEdit: false };
  #tasks = [];
  /** Counts this page's own changes. The response to a poll from before one is out of date. */
  #changeCount = 0;
  /** A request that the node has refused, in the form of a failed task. */
  #refusal = null;
  #paint;
  #onEnd;
  #isStopped = false;
  #pollSoon = () => {};

  constructor(paint, onEnd) {
    this.#paint = paint;
    this.#onEnd = onEnd;
  }

  /** The tasks to show for an app, newest first. A result stays until it is dismissed, or another action starts. */
  tasksOf(app) {
    return [...this.#tasks, this.#refusal].filter((task) => task?.app === app).reverse();
  }

  async keepPolling() {
    while (!this.#isStopped) {
      if (!document.hidden) await this.#poll();
      await new Promise((resolve) => {
        this.#pollSoon = resolve;
        setTimeout(resolve, this.#tasks.some(isRunning) ? BUSY_POLL_MS : IDLE_POLL_MS);
      });
    }
  }

  stop() {
    this.#isStopped = true;
    this.#tasks = [];
  }

  async #poll() {
    const changeCount = this.#changeCount;
    const tasks = await get("tasks").catch(() => null);
    if (tasks === null || changeCount !== this.#changeCount) return;
    const ended = this.#tasks.filter((task) => isRunning(task) && !tasks.some((each) => each.id === task.id && isRunning(each)));
    const asking = tasks.find((task) => task.question && this.#tasks.some((each) => each.id === task.id && !each.question));
    for (const task of ended.filter(({ app }) => !tasks.some((each) => each.app === app))) {
      this.#refuse(task, { message: "the node no longer has this action, so its result is unknown", hint: "check the app's state" });
    }
    this.#tasks = tasks;
    if (ended.length) this.#onEnd();
    if (asking) focus(`task-${asking.id}`);
    this.#paint();
  }

  #refuse({ kind, app }, { code, message, hint }) {
    this.#refusal = { id: "refused", kind, app, steps: [], error: { code, message, hint } };
    focus("task-refused");
  }

  async start(action) {
    if (action.kind !== "deploy") location.hash = pageOf(action);
    this.#refusal = null;
    try {
      const task = await (await post("tasks", JSON.stringify(action))).json();
      this.#tasks = [...this.#tasks.filter((each) => each.app !== task.app || (isRunning(each) && !each.question && each.id !== task.id)), task];
      this.#changeCount += 1;
      focus(`task-${task.id}`);
    } catch (error) {
      this.#refuse(action, error);
    }
    this.#pollSoon();
    this.#paint();
  }

  async answer(task, isConfirmed) {
    try {
      await post(`tasks/${task.id}/${isConfirmed ? "confirm" : "cancel"}`);
      if (isConfirmed) location.hash = pageOf(task);
      if (isConfirmed) focus(`task-${task.id}`);
    } catch (error) {
      this.#refuse(task, error);
    }
    this.#pollSoon();
  }

  async dismiss(task) {
    if (task === this.#refusal) this.#refusal = null;
    else await post(`tasks/${task.id}/dismiss`).catch(() => {});
    this.#tasks = this.#tasks.filter((each) => each.id !== task.id);
    this.#changeCount += 1;
    this.#paint();
  }

  /** Go to a section of an app's page. */
  reveal(app, section) {
    location.hash = `#/app/${app}`;
    focus(section);
  }

  /** Open the deployment form with an app's file, or empty. */
  edit(app = "", compose = "", version = "") {
    this.draft = { app, compose, version, variables: "", isEdit: app !== "" };
    location.hash = "#/deploy";
  }

  write(changed) {
    this.draft = { ...this.draft, ...changed };
    this.#paint();
  }
}

function pageOf({ app }) {
  return app ? `#/app/${app}` : "#/";
}

/** Move the focus to an element as soon as it exists. That also scrolls to it, and makes a screen reader read it. */
function focus(id, count = 0) {
  setTimeout(() => {
    const element = document.getElementById(id);
    element?.focus({ preventScroll: true });
    element?.scrollIntoView({ block: "start" });
    if (!element && count < REVEAL_POLL_COUNT_MAX) focus(id, count + 1);
  }, REVEAL_POLL_MS);
}
