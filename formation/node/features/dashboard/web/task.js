// An action's panel: its progress, its question, and its result. Pure.

import { h } from "./dom.js";
import { urlRow, withCommands } from "./home.js";
import { pill } from "./panels.js";
import { duration } from "./text.js";

const TITLES = {
  restart: "Restart",
  stop: "Stop",
  start: "Start",
  backup: "Backup",
  drill: "Restore test",
  check: "Check for updates",
  update: "Update",
  rollback: "Rollback",
  open: "Earlier copy",
  remove: "Removal",
  restore: "Restore",
  deploy: "Deployment",
  recover: "Recovery",
  notify: "New destination",
  target: "New target",
};
const RECENT_S = 60;
const MARKS = { done: "✓", failed: "✕", warning: "!" };

/** `toForm` opens the form with the texts of a failed deployment. */
export function taskPanel(task, act, toForm = null) {
  const { question, result, error } = task;
  const isCancelled = error?.code === "interrupted";
  const state = result ? pill("good", "done") : isCancelled ? pill("idle", "cancelled") : error ? pill("bad", "failed") : null;
  const age = task.ended_s_ago >= RECENT_S && h("small", null, ` ${duration(task.ended_s_ago)} ago`);
  return h("section.panel.task", { key: task.id, id: `task-${task.id}`, tabindex: -1, "aria-label": TITLES[task.kind] }, [
    h("h2", null, h("span", null, TITLES[task.kind], age), state ?? pill("busy", question ? "needs your answer" : "in progress")),
    task.steps.length > 0 && h("ul.steps", { key: "steps" }, task.steps.map(stepRow)),
    h("div.outcome", { key: "outcome", role: "status" }, [
      !state && !question && h("p.aside", null, task.is_cancelled ? "Cancelling…" : task.waiting ? `Waiting for ${task.waiting}` : "Working…"),
      question && questionText(question),
      result && [h("p", null, h("b", null, result.text)), (result.urls ?? []).map(urlRow)],
      error && error.message.split("\n").map((line) => h(isCancelled ? "p.aside" : "p.bad", null, line)),
      error?.hint && h("p", null, withCommands(error.hint)),
    ]),
    h("div.buttons", { key: "buttons" }, [
      (question || (!state && task.can_cancel && !task.is_cancelled)) && h("button.button", { key: "cancel", onclick: () => act.answer(task, false) }, "Cancel"),
      toForm && h("button.button.primary", { key: "form", onclick: toForm }, "Back to the form"),
      question && h("button.button.primary", { key: "confirm", onclick: () => act.answer(task, true) }, question.verb),
      result?.app && h("a.button", { key: "app", href: `#/app/${result.app}` }, `Details of ${result.app}`),
      state && h("button.button", { key: "dismiss", onclick: () => act.dismiss(task) }, "Dismiss"),
    ]),
  ]);
}

function stepRow({ kind, text }) {
  const lines = text.split("\n").map((line) => h("span.line", null, kind === "warning" ? withCommands(line) : line));
  return h("li", { class: kind }, h("i", { "aria-hidden": "true" }, MARKS[kind] ?? ""), h("span", null, lines));
}

function questionText({ title, plan, cautions }) {
  return [
    h("p", null, h("b", null, title)),
    plan.length > 0 && h("div.plan", null, plan.map((line) => h("p", null, line.replace(/^ {4,}/u, "    ").replace(/(?<=\S) +/gu, " ")))),
    cautions.map((text) => h("p.caution", null, `Caution: ${text}.`)),
  ];
}
