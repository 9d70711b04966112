// Starts the owner's actions, and follows their tasks. The node keeps a task, so a reload or another device finds it again.

import { get, post, rights } from "./wire.js";

const BUSY_POLL_MS = 700;
const IDLE_POLL_MS = 5000;
// A section appears only once its data has arrived.
const REVEAL_POLL_MS = 100;
const REVEAL_POLL_COUNT_MAX = 100;

export function isRunning(task) {
  return !task.result && !task.error;
}

/** `kept` has the stored variables that stay, each with its new value or null. `taskId` is the task that has these texts. */
function draftOf(app = "", { compose = "", version = "", variables: names = [] } = {}) {
  return { app, compose, version, names, kept: Object.fromEntries(names.map((name) => [name, null])), variables: "", isEdit: app !== "", taskId: "" };
}

export class Actions {
  /** The texts of the deployment form. They stay in memory only, because they may have secrets. */
  draft = draftOf();
  /** The texts with which the form has opened. */
  #opened = this.draft;
  #tasks = [];
  /** Counts this page's own changes. The response to a poll from before one is out of date. */
  #changeCount = 0;
  /** A request that the node has refused, in the form of a failed task. */
  #refusal = null;
  #paint;
  #onEnd;
  /** Identifies the loop that polls. */
  #polling = null;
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
    const polling = (this.#polling = Symbol());
    while (this.#polling === polling) {
      if (!document.hidden && rights().may_act) await this.#poll();
      await new Promise((resolve) => {
        this.#pollSoon = resolve;
        setTimeout(resolve, this.#tasks.some(isRunning) ? BUSY_POLL_MS : IDLE_POLL_MS);
      });
    }
  }

  stop() {
    this.#polling = null;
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
    for (const task of tasks.filter(({ id }) => ended.some((each) => each.id === id))) this.#leaveOrReturn(task);
    if (asking) focus(`task-${asking.id}`);
    this.#paint();
  }

  /** The form's texts are kept until their deployment has succeeded. */
  #leaveOrReturn(task) {
    if (task.id !== this.draft.taskId) return;
    if (task.result) this.discardDraft();
    else if (location.hash === pageOf(task)) location.hash = "#/deploy";
    if (task.error) focus(`task-${task.id}`);
  }

  #refuse({ kind, app }, { code, message, hint }) {
    this.#refusal = { id: "refused", kind, app, steps: [], error: { code, message, hint } };
    focus("task-refused");
  }

  /** Start an action, and return its task; null if the node refuses it. */
  async start(action) {
    let task = null;
    if (action.kind !== "deploy") location.hash = pageOf(action);
    this.#refusal = null;
    try {
      task = await (await post("tasks", JSON.stringify(action))).json();
      this.#tasks = [...this.#tasks.filter((each) => each.app !== task.app || (isRunning(each) && !each.question && each.id !== task.id)), task];
      this.#changeCount += 1;
      focus(`task-${task.id}`);
    } catch (error) {
      this.#refuse(action, error);
    }
    this.#pollSoon();
    this.#paint();
    return task;
  }

  async deploy() {
    const { draft } = this;
    const { app, compose, version, variables, kept } = draft;
    const task = await this.start({ kind: "deploy", app, compose, version, variables, kept_variables: kept });
    if (task && this.draft === draft) this.draft = { ...draft, taskId: task.id };
    else if (task) this.#withdraw(task);
  }

  /** A plan must not stay on offer once the form shows other texts. */
  async #withdraw(task) {
    await post(`tasks/${task.id}/cancel`).catch(() => {});
    await this.dismiss(task);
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

  /** Whether the form has changes that the node has not stored. */
  get hasUnsavedTexts() {
    const textsOf = ({ compose, variables, kept }) => JSON.stringify([compose, variables, kept]);
    const isDeploying = this.#tasks.some((task) => task.id === this.draft.taskId && task.is_confirmed && !task.error);
    return !isDeploying && textsOf(this.draft) !== textsOf(this.#opened);
  }

  discardDraft() {
    this.draft = this.#opened = draftOf();
  }

  /** Open the deployment form with an app's files, or empty. Its owner can keep the earlier texts instead. */
  edit(app, files) {
    const question = `The form has changes for ${this.draft.app || "a new app"} that are not deployed. Discard them?`;
    if (!this.hasUnsavedTexts || confirm(question)) this.write((this.#opened = draftOf(app, files)));
    location.hash = "#/deploy";
  }

  /** For a failed deployment, return a function that opens the form with its texts, or else with the saved files. */
  returnToForm(task, files) {
    if (task.kind !== "deploy" || !task.error) return null;
    if (task.id === this.draft.taskId) return () => (location.hash = "#/deploy");
    return files && (() => this.edit(task.app, files));
  }

  write(changed) {
    const task = this.#tasks.find((each) => each.id === this.draft.taskId);
    const isPlan = task && isRunning(task) && !task.is_confirmed;
    if (isPlan) this.#withdraw(task);
    // The errors of a failed task stay beside the texts while these are corrected.
    this.draft = { ...this.draft, ...(task?.error ? {} : { taskId: "" }), ...changed };
    this.#paint();
  }
}

function pageOf({ kind, app }) {
  return app ? `#/app/${app}` : kind === "recover" ? "#/" : "#/settings";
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
