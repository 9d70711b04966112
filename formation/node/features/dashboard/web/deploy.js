// The form that deploys a pasted Compose file. Pure.

import { h } from "./dom.js";
import { back, nothing } from "./panels.js";
import { taskPanel } from "./task.js";

// A phone must not correct code, nor send secrets to a spelling service.
const LITERAL = { autocomplete: "off", autocapitalize: "none", autocorrect: "off", spellcheck: "false" };

export function deployPage(model, act) {
  if (!model.rights.may_act) return nothing("This session is read-only.");
  const { app, compose, version, variables, isEdit } = act.draft;
  const typed = (name) => ({ ...LITERAL, name, value: act.draft[name], oninput: (event) => act.write({ [name]: event.target.value }) });
  const submit = (event) => {
    event.preventDefault();
    act.start({ kind: "deploy", app, compose, version, variables });
  };
  const nameRule = "Lower-case letters, digits and hyphens";
  return h("div.column.narrow", { key: "deploy" }, [
    h("div.title", { key: "title" }, back(), h("h1", null, isEdit ? `Edit ${app}` : "Deploy an app")),
    h("form.panel", { key: "form", onsubmit: submit }, [
      field("Name", nameRule, h("input", { ...typed("app"), required: true, readonly: isEdit, pattern: "[a-z0-9][a-z0-9\\-]*", title: nameRule })),
      field("Compose file", "Builds and new paths of the host need the command line.", h("textarea", { ...typed("compose"), required: true, rows: 14, wrap: "off" })),
      field("Variables", `NAME=value, as in .env.${isEdit ? " Those that you leave out keep their values." : ""}`, h("textarea", { ...typed("variables"), rows: 4, wrap: "off" })),
      h("div.buttons", null, h("button.button.primary", { type: "submit" }, "Show the plan")),
    ]),
    act.tasksOf(app).filter((task) => task.kind === "deploy" && !task.is_confirmed).map((task) => taskPanel(task, act)),
  ]);
}

function field(name, remark, control) {
  return h("label", null, h("b", null, name), control, h("small", null, remark));
}
