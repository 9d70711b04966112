// The form that deploys a pasted Compose file. Pure.

import { h } from "./dom.js";
import { LITERAL, NAME, NAME_RULE, field } from "./form.js";
import { back, nothing } from "./panels.js";
import { taskPanel } from "./task.js";

// As pasted.py words an error.
const LOCATED = /^(Compose file|Variables), line (\d+): (.*)$/u;
// The lines beyond have no number.
const NUMBERED_COUNT_MAX = 5000;

export function deployPage(model, act) {
  if (!model.rights.may_act) return nothing("This session is read-only.");
  const { app, isEdit, taskId } = act.draft;
  // Only the task of these very texts is shown, so that its Deploy button deploys what the form shows.
  const task = act.tasksOf(app).find((each) => each.kind === "deploy" && [taskId, "refused"].includes(each.id));
  const errors = locatedErrors(task?.error?.message ?? "");
  const typed = (name) => ({ ...LITERAL, name, value: act.draft[name], oninput: (event) => act.write({ [name]: event.target.value }) });
  const editor = (title, remark, props) => codeField(title, remark, props, errors.filter((each) => each.field === title));
  const submit = (event) => {
    event.preventDefault();
    act.deploy();
  };
  return h("div.column.narrow", { key: "deploy" }, [
    h("div.title", { key: "title" }, back(), h("h1", null, isEdit ? `Edit ${app}` : "Deploy an app")),
    h("form.panel", { key: "form", onsubmit: submit }, [
      field("Name", NAME_RULE, h("input", { ...typed("app"), ...NAME, readonly: isEdit })),
      editor("Compose file", "A path that does not exist becomes a volume. Builds and the host's folders need the command line.", { ...typed("compose"), required: true, rows: 14 }),
      act.draft.names.length > 0 && storedVariables(act),
      editor("Variables", `NAME=value, as in .env.${act.draft.names.length ? " These are added to the stored ones." : ""}`, { ...typed("variables"), rows: 4 }),
      h("div.buttons", { key: "buttons" }, h("button.button.primary", { type: "submit" }, "Show the plan")),
    ]),
    task && taskPanel(task, act),
  ]);
}

export function locatedErrors(message) {
  const found = message.split("\n").map((line) => LOCATED.exec(line));
  return found.filter(Boolean).map(([, field, line, text]) => ({ field, line: Number(line), text }));
}

/** A text area with line numbers, and below it a button for each error, which selects its line. */
function codeField(title, remark, props, errors) {
  const wrong = new Set(errors.map((each) => each.line));
  const number = (_, index) => h(wrong.has(index + 1) ? "b" : "span", null, index + 1);
  const numbers = h("div.numbers", { "aria-hidden": "true" }, h("div", null, props.value.split("\n", NUMBERED_COUNT_MAX).map(number)));
  const onscroll = ({ target }) => (target.previousSibling.scrollTop = target.scrollTop);
  const row = ({ line, text }) =>
    h("li", null, h("button", { type: "button", onclick: (event) => selectLine(event.target.form.elements[props.name], line) }, `Line ${line}: ${text}`));
  return [
    field(title, remark, h("div.code", null, numbers, h("textarea", { ...props, wrap: "off", onscroll }))),
    errors.length > 0 && h("ul.errors", { key: `errors of ${title}` }, errors.map(row)),
  ];
}

function selectLine(area, line) {
  const lines = area.value.split("\n");
  const start = lines.slice(0, line - 1).reduce((sum, each) => sum + each.length + 1, 0);
  area.focus();
  area.setSelectionRange(start, start + (lines[line - 1] ?? "").length);
  area.scrollTop = ((line - 1) / lines.length) * area.scrollHeight - area.clientHeight / 2;
}

function storedVariables(act) {
  const { names, kept } = act.draft;
  const keep = (name, value) => act.write({ kept: { ...kept, [name]: value } });
  const drop = (name) => act.write({ kept: Object.fromEntries(Object.entries(kept).filter(([each]) => each !== name)) });
  const row = (name) => {
    const isKept = Object.hasOwn(kept, name);
    const verb = isKept ? "Delete" : "Keep";
    const oninput = (event) => keep(name, event.target.value || null);
    return h("li", { key: name }, [
      h(isKept ? "span.mono" : "del.mono", null, name),
      h("input", { ...LITERAL, "aria-label": `New value of ${name}`, placeholder: isKept ? "unchanged" : "deleted", disabled: !isKept, value: (isKept && kept[name]) || "", oninput }),
      h("button.button", { type: "button", "aria-label": `${verb} ${name}`, onclick: () => (isKept ? drop(name) : keep(name, null)) }, verb),
    ]);
  };
  return h("div.stored", { key: "stored" }, h("b", null, "Stored variables"), h("ul", null, names.map(row)), h("small", null, "Their values may be secrets, so the page never gets them."));
}
