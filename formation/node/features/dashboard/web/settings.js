// The page that lists and adds backup targets and destinations for notifications.

import { h } from "./dom.js";
import { LITERAL, NAME, NAME_RULE, field } from "./form.js";
import { back, nothing, pill } from "./panels.js";
import { taskPanel } from "./task.js";
import { get } from "./wire.js";

/** Reads the lists when the page opens, and after each action. */
export class Settings {
  lists = null;
  error = null;
  #isShown = false;
  #paint;

  constructor(paint) {
    this.#paint = paint;
  }

  show(isShown) {
    const wasShown = this.#isShown;
    this.#isShown = isShown;
    if (!wasShown || this.error) this.read();
  }

  async read() {
    if (!this.#isShown) return;
    try {
      Object.assign(this, { lists: await get("settings"), error: null });
    } catch (error) {
      this.error = error;
    }
    this.#paint();
  }
}

export function settingsPage(model, { lists, error }, act) {
  if (!model.rights.may_act) return nothing("This session is read-only.");
  const tasks = (kind) => act.tasksOf("").filter((task) => task.kind === kind);
  // The typed texts are only in the form's elements, and a new key clears them.
  const form = (kind, actionOf, fields, verb) => {
    const onsubmit = (event) => {
      event.preventDefault();
      act.start({ kind, app: "", ...actionOf(Object.fromEntries(new FormData(event.target))) });
    };
    const rowCount = lists?.[kind === "target" ? "targets" : "destinations"].length ?? 0;
    return h("form", { key: `form ${rowCount}`, onsubmit }, fields, h("div.buttons", null, h("button.button.primary", { type: "submit" }, verb)));
  };
  const targetFields = [
    field("Name", NAME_RULE, h("input", { ...NAME, name: "name" })),
    field("Location", "s3:https://HOST/BUCKET or sftp://USER@HOST/PATH. A disk needs the command line.", h("input", { ...LITERAL, name: "location", required: true })),
    field("Access key id", "Only for S3", h("input", { ...LITERAL, name: "key_id" })),
    field("Secret", "The secret access key, or for SFTP a password or a private key", h("textarea", { ...LITERAL, name: "secret", required: true, rows: 2 })),
  ];
  const urlField = field("URL", "An Apprise URL, such as ntfys://HOST/TOPIC. It is never shown again.", h("input", { ...LITERAL, name: "url", required: true }));
  const target = ({ name, node, location }) => h("li", null, h("div", null, h("b", null, name), h("small.line", null, location || `on ${node}`)));
  const destination = ({ name, error: failure }) =>
    h("li", null, h("div", null, h("b", null, name), h("small.line", null, failure)), failure !== null && pill(failure ? "bad" : "good", failure ? "failing" : "delivered"));
  return h("div.column.narrow", { key: "settings" }, [
    h("div.title", { key: "title" }, back(), h("h1", null, "Settings")),
    error && h("p.bad", { key: "error" }, error.message),
    !lists && !error && nothing("Loading…"),
    lists && [
      part("Backup targets", lists.targets.map(target), form("target", (values) => ({ new_target: values }), targetFields, "Add the target")),
      tasks("target").map((task) => taskPanel(task, act)),
      part("Notifications", lists.destinations.map(destination), form("notify", (values) => values, urlField, "Add and test")),
      tasks("notify").map((task) => taskPanel(task, act)),
    ],
  ]);
}

function part(title, rows, form) {
  return h("section.panel.part", { key: title, "aria-label": title }, h("h2", null, title), rows.length ? h("ul.rows", { key: "rows" }, rows) : h("p.aside", { key: "none" }, "There are none yet."), form);
}
