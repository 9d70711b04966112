// The first page: what needs attention, the apps, the other VMs and the machines. The node words the findings. Pure.

import { h, isWebUrl } from "./dom.js";
import { fixes } from "./fixes.js";
import { graphs } from "./graph.js";
import { passes } from "./model.js";
import { nodePanel, nothing, pill, useText, vmPanel } from "./panels.js";
import { shortId } from "./text.js";

const MARKS = { good: "✓", busy: "!", bad: "✕", idle: "–" };
// More apps are listed in one row each, so that twenty fit two screens of a phone.
const CARD_COUNT_MAX = 3;
// For the same reason, further warnings are folded away.
const OPEN_WARNING_COUNT_MAX = 3;
// A command within a hint ends at punctuation, or where the sentence goes on.
const COMMAND = /(\bformation(?: (?!(?:and|on|or|shows)\b)[^\s;,()]+)+)/u;

/** `panels` are those of the actions that concern no single app. */
export function homePage(model, isStale, act, panels = []) {
  const { summary, warnings, apps } = model.overview;
  const vmsOf = (app) => model.vms.filter((vm) => vm.vm_id in app.vms);
  const shown = byUrgency(apps, warnings).filter((app) => passes(model.filter, app.name, app.state.text, ...vmsOf(app).map((vm) => vm.spec.name)));
  const others = model.vms.filter((vm) => !apps.some((app) => vm.vm_id in app.vms));
  const hasOwners = new Set(apps.map((app) => app.owner)).size > 1;
  return h("div.column", { key: "home" }, [
    !isStale && headline(summary),
    panels,
    warningList(model, warnings.filter((each) => !each.part_of), act),
    apps.length > CARD_COUNT_MAX && shown.length > 1
      ? h("ul.panel.apps", { key: "apps", "aria-label": "Apps" }, shown.map((app) => appRow(app, vmsOf(app), hasOwners, model)))
      : shown.map((app) => appCard(app, vmsOf(app), hasOwners, app.owner === model.rights.account)),
    apps.length > 0 && !shown.length && nothing("No app matches."),
    model.rights.may_act && h("p", { key: "deploy" }, h("button.button", { onclick: () => act.edit() }, "Deploy an app")),
    others.length > 0 && vmPanel({ ...model, vms: others }, apps.length ? "Other VMs" : "VMs"),
    nodePanel(model),
  ]);
}

export function headline({ tone, text, hint }) {
  const mark = h(`span.pill.${tone}`, { "aria-hidden": "true" }, MARKS[tone]);
  return h("div.headline", { key: "headline", role: "status" }, mark, h("h1", null, text), h("p", null, withCommands(hint)));
}

export function warningList(model, warnings, act) {
  const row = (warning) =>
    h("li", null, [
      warning.kind ? pill("bad", "problem") : pill("busy", "warning"),
      h("b", null, withCommands(warning.text)),
      h("p", null, withCommands(warning.hint)),
      fixes(model, warning, act),
    ]);
  const sorted = [...warnings.filter((each) => each.kind), ...warnings.filter((each) => !each.kind)];
  const rest = sorted.splice(OPEN_WARNING_COUNT_MAX);
  const more = rest.length > 0 && h("li.more", { key: "more" }, h("details", null, h("summary", null, `${rest.length} more`), h("ul", null, rest.map(row))));
  return warnings.length > 0 && h("ul.warnings", { key: "warnings", "aria-label": "Needs attention" }, sorted.map(row), more);
}

function hasProblem(app, warnings) {
  return warnings.some((each) => each.kind && each.app === app.name && each.owner === app.owner);
}

/** Apps that fail come first, and then those with another problem. Otherwise the node's order stays. */
export function byUrgency(apps, warnings) {
  const rank = (app) => (app.state.tone === "bad" ? 0 : hasProblem(app, warnings) ? 1 : 2);
  return [...apps].sort((one, other) => rank(one) - rank(other));
}

function appRow(app, vms, hasOwners, { rights, overview }) {
  const isOwn = app.owner === rights.account;
  const href = isOwn ? `#/app/${app.name}` : vms.length > 0 && `#/vm/${vms[0].vm_id}`;
  const { url } = app.urls.find((each) => isWebUrl(each.url)) ?? {};
  return h("li", { key: `${app.owner} ${app.name}` }, [
    h("a.name", { href, "aria-label": isOwn && `Details of ${app.name}` }, app.name, hasOwners && h("small", null, ` of ${vms[0]?.owner_handle || shortId(app.owner)}`)),
    h("small.wide", null, "Backup: ", h(`span.${app.backup.tone}`, null, app.backup.text)),
    app.state.tone !== "bad" && hasProblem(app, overview.warnings) && pill("bad", "problem"),
    pill(app.state.tone, app.state.text),
    h("span.open", null, url && h("a", { href: url, target: "_blank", rel: "noopener", "aria-label": `Open ${app.name}` }, "Open")),
  ]);
}

export function withCommands(hint) {
  return hint.split(COMMAND).map((part, at) => (at % 2 ? h("code", null, part) : part));
}

function appCard(app, vms, hasOwners, isOwn) {
  const owner = hasOwners && h("small", null, `of ${vms[0]?.owner_handle || shortId(app.owner)}`);
  return h("section.panel.app", { key: `${app.owner} ${app.name}` }, [
    h("div.about", null, [
      h("h2", null, app.name, pill(app.state.tone, app.state.text), owner, isOwn && manageLink(app)),
      app.state.hint && h("p", null, "Resume it with ", withCommands(app.state.hint)),
      app.urls.map(urlRow),
      h("dl.facts", null, finding("Copy", app.copy), finding("Backup", app.backup), app.restore && finding("Restore", app.restore)),
    ]),
    graphs(app.use),
    h("ul.services", null, serviceRows(app, vms)),
  ]);
}

function manageLink({ name }) {
  return h("a.button.manage", { href: `#/app/${name}`, "aria-label": `Details of ${name}` }, "Details");
}

export function urlRow({ url, remark }) {
  return h("p.url", null, isWebUrl(url) ? h("a", { href: url, target: "_blank", rel: "noopener" }, url) : url, h("small", null, remark));
}

export function finding(name, { tone, text, hint }) {
  return [h("dt", null, name), h("dd", null, h(`span.${tone}`, null, text), hint && h("small.line", null, withCommands(hint)))];
}

// Containers are indented below their app VM, whose use includes theirs.
function serviceRows(app, vms) {
  return vms.filter((vm) => !vm.app_vm).flatMap((vm) => {
    const containers = vms.filter((each) => each.app_vm?.vm_id === vm.vm_id);
    return [serviceRow(vm, app.vms[vm.vm_id], containers.length > 0), ...containers.map((each) => serviceRow(each, app.vms[each.vm_id], false))];
  });
}

function serviceRow(vm, { tone, text, hint }, isAppVm) {
  const remark = isAppVm && vm.use ? " in total" : "";
  return h(vm.app_vm ? "li.container" : "li", { key: vm.vm_id }, [
    h("a.name", { href: `#/vm/${vm.vm_id}` }, isAppVm ? "App VM" : vm.spec.name),
    h("span", null, pill(tone, text)),
    h("small", null, !vm.app_vm && vm.node && `on ${vm.node}`),
    h("small", null, hint || useText(vm.use) + remark),
  ]);
}
