// Starts the owner's actions, and follows their tasks. The node keeps a task, so a reload or another device finds it again.

import { get, post } from "./wire.js";

const BUSY_POLL_MS = 700;
const IDLE_POLL_MS = 5000;
// An older success says nothing about the app as it is now.
const SUCCESS_SHOWN_S = 60;
// A section appears only once its data has arrived.
const REVEAL_POLL_MS = 100;
const REVEAL_POLL_COUNT_MAX = 100;

export function isRunning(task) {
  return !task.result && !task.error;
}

export class Actions {
  /** The texts of the deployment form. They stay in memory only, because they may have secrets. */
  draft = { app: "", compose: "", variables: "", isEdit: false };
  #tasks = [];
  /** The ids of the tasks that this page has seen running, and has not dismissed. */
  #shown = new Set();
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
    const tasks = [...this.#tasks.filter((task) => this.#shown.has(task.id)), this.#refusal];
    return tasks.filter((task) => task?.app === app).reverse();
  }

  async keepPolling() {
    // The last results may have come while the phone had unloaded the page.
    const known = await get("tasks").catch(() => []);
    for (const task of new Map(known.map((each) => [each.app, each])).values()) {
      const isNews = task.error ? task.error.code !== "interrupted" : task.ended_s_ago < SUCCESS_SHOWN_S;
      if (isNews && task.id !== sessionStorage.getItem(`dismissed ${task.app}`)) this.#shown.add(task.id);
    }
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
    const tasks = await get("tasks").catch(() => this.#tasks);
    const ended = this.#tasks.filter((task) => isRunning(task) && !tasks.some((each) => each.id === task.id && isRunning(each)));
    const asking = tasks.find((task) => task.question && this.#tasks.some((each) => each.id === task.id && !each.question));
    for (const task of tasks.filter(isRunning)) this.#shown.add(task.id);
    for (const task of ended.filter(({ id }) => !tasks.some((each) => each.id === id))) {
      this.#refuse(task, { message: "the node has restarted, so the result is unknown", hint: "check the app's state below" });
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
    if (action.kind !== "deploy") location.hash = `#/app/${action.app}`;
    for (const task of this.tasksOf(action.app).filter((each) => !isRunning(each) || each.question)) this.dismiss(task);
    try {
      const task = await (await post("tasks", JSON.stringify(action))).json();
      this.#tasks = [...this.#tasks.filter((each) => each.id !== task.id), task];
      this.#shown.add(task.id);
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
      if (isConfirmed) location.hash = `#/app/${task.app}`;
      if (isConfirmed) focus(`task-${task.id}`);
    } catch (error) {
      this.#refuse(task, error);
    }
    this.#pollSoon();
  }

  dismiss(task) {
    if (task === this.#refusal) this.#refusal = null;
    else sessionStorage.setItem(`dismissed ${task.app}`, task.id);
    this.#shown.delete(task.id);
    this.#paint();
  }

  /** Go to a section of an app's page. */
  reveal(app, section) {
    location.hash = `#/app/${app}`;
    focus(section);
  }

  /** Open the deployment form with an app's file, or empty. */
  edit(app = "", compose = "") {
    this.draft = { app, compose, variables: "", isEdit: app !== "" };
    location.hash = "#/deploy";
  }

  write(changed) {
    this.draft = { ...this.draft, ...changed };
    this.#paint();
  }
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
