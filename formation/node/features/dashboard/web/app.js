// An app's page: its services, log, backups, updates and releases, with the buttons that the session may use. Pure.

import { logLines } from "./app_log.js";
import { h } from "./dom.js";
import { graphs } from "./graph.js";
import { finding, urlRow, warningList, withCommands } from "./home.js";
import { back, nothing, pill, useText } from "./panels.js";
import { taskPanel } from "./task.js";
import { dateTime } from "./text.js";

const FOLDER_MODES = [
  ["missing", "Folders: state and missing files"],
  ["overwrite", "Folders: also changed files"],
  ["keep", "Folders: leave as they are"],
];
const IMAGE_STATES = {
  current: ["good", "current"],
  moved: ["busy", "new image"],
  unknown: ["bad", "check failed"],
  unchecked: ["idle", "not checked yet"],
  excluded: ["idle", "excluded"],
  fixed: ["idle", "not a tag"],
};
const OUTCOME_TONES = { applied: "good", failed: "bad", reverted: "bad", interrupted: "bad", applying: "busy" };

export function appPage(model, name, feed, act) {
  const { account, may_act: mayAct } = model.rights;
  const app = model.overview.apps.find((each) => each.name === name && each.owner === account);
  const tasks = act.tasksOf(name).map((task) => taskPanel(task, act, act.returnToForm(task, feed.files)));
  const title = h("div.title", { key: "title" }, back(), h("h1", null, name), app && pill(app.state.tone, app.state.text));
  if (!app) return h("div.column.narrow", { key: `app ${name}` }, title, tasks, !tasks.length && nothing(absence(account)));
  const button = (label, kind, more = {}, props = {}) =>
    mayAct && h("button.button", { key: label, ...props, onclick: () => act.start({ kind, app: name, ...more }) }, label);
  const view = { model, app, feed, act, button, details: feed.details };
  const isOriginal = feed.details !== null && !feed.details.clone;
  return h("div.column.narrow", { key: `app ${name}` }, [
    title,
    tasks,
    warningList(model, warningsOf(model.overview.warnings, name, account), act),
    feed.error && h("div.panel", { key: "error" }, errorText(feed.error)),
    servicePanel(view),
    logPanel(view),
    isOriginal && [backupPanel(view), updatePanel(view), releasePanel(view), filePanel(view)],
    !mayAct && h("p.aside", { key: "read-only" }, "This session is read-only. For buttons, sign in with ", h("code", null, "--allow-actions")),
  ]);
}

function absence(account) {
  return account ? "You have no app of this name." : "This page needs a link that was made with your account key.";
}

function section(id, title, ...content) {
  return h("section.panel.part", { key: id, id, tabindex: -1, "aria-label": title }, h("h2", null, title), content);
}

function errorText({ message, hint }) {
  return [h("p.bad", null, message), hint && h("p.aside", null, withCommands(hint))];
}

function servicePanel({ model, app, details, act, button }) {
  const vms = model.vms.filter((vm) => vm.vm_id in app.vms);
  const services = vms.filter((vm) => !vms.some((each) => each.app_vm?.vm_id === vm.vm_id));
  const row = (vm) => {
    const { tone, text, hint } = app.vms[vm.vm_id];
    const { service } = vm.spec.app;
    return h("li", { key: vm.vm_id }, [
      h("div", null, h("a.name", { href: `#/vm/${vm.vm_id}` }, service), " ", pill(tone, text), h("small.line", null, hint || useText(vm.use))),
      services.length > 1 && button("Restart", "restart", { service }, { "aria-label": `Restart ${service}` }),
    ]);
  };
  const states = services.map((vm) => app.vms[vm.vm_id].text);
  const { clone } = details ?? {};
  const isDown = app.state.text === "down";
  return section(
    "services",
    "Services",
    clone && h("p", null, `A copy of ${clone.original} at ${dateTime(clone.taken_ms)}.`, clone.expires_ms > 0 && ` It is removed at ${dateTime(clone.expires_ms)}.`),
    app.urls.map(urlRow),
    h("ul.rows", { key: "rows" }, services.map(row)),
    h("div.buttons", { key: "buttons" }, [
      states.some((state) => state !== "stopped") && [button("Restart", "restart"), button("Stop", "stop")],
      states.some((state) => state === "stopped" || state === "failed") && button("Start", "start"),
      details?.compose && h("button.button", { key: "edit", onclick: () => act.edit(app.name, details) }, "Edit"),
      isDown ? button("Delete its data", "remove", { deletes_data: true }) : button("Remove", "remove"),
    ]),
    graphs(app.use),
  );
}

function logPanel({ model, feed, details }) {
  const { follower, search, service, shownLog } = feed;
  const names = details?.services ?? [];
  return section(
    "log",
    "Log",
    h("div.buttons", { key: "choices" }, [
      h("input", { type: "search", placeholder: "Search  /", maxlength: 200, "aria-label": "Search the log", value: search, oninput: (event) => feed.choose({ search: event.target.value }) }),
      names.length > 1 && select("Service", [["", "All services"], ...names.map((name) => [name, name])], service, (value) => feed.choose({ service: value })),
      !follower.isFollowing && h("button.button", { key: "follow", onclick: follower.follow }, "Follow"),
    ]),
    logLines(feed, model.seenMs),
    shownLog.error && errorText(shownLog.error),
  );
}

function select(label, choices, chosen, onChoice) {
  const options = choices.map(([value, text]) => h("option", { key: value, value, selected: value === chosen }, text));
  return h("select", { key: label, "aria-label": label, onchange: (event) => onChoice(event.target.value) }, options);
}

function dataPlace({ place, kind, protection }) {
  return [h("dt", null, kind), h("dd", null, place, h("small.line", null, protection))];
}

function backupPanel({ model, app, feed, details, button }) {
  const { rows = [], warnings = [], error } = feed.backups ?? {};
  // Several targets may have the backup of one time.
  const times = new Map(rows.map((row) => [row.at, rows.filter((each) => each.at === row.at)]));
  // As in `app restore`, the default is no point in the cluster: the newest ones have the mistake that is to be undone.
  const at = times.has(feed.at) ? feed.at : (rows.find((row) => row.is_at_target)?.at ?? "");
  const choices = [...times].map(([value, same]) => [value, `${dateTime(same[0].taken_ms)}, ${same.map((row) => row.source).join(", ")}`]);
  const hasFolders = model.rights.may_act && (app.data ?? []).some((place) => ["library", "state folder", "state file"].includes(place.kind));
  const drill = (each) =>
    h("li", { key: each.target }, [
      h("div", null, `Restore from ${each.target}: `, h(each.is_failing ? "span.bad" : "span", null, each.text)),
      button("Test now", "drill", { target: each.target }, { "aria-label": `Test the restore from ${each.target}` }),
    ]);
  return section(
    "backups",
    "Backups",
    h("dl.facts", { key: "facts" }, finding("Copy", app.copy), finding("Backup", app.backup)),
    h("dl.facts", { key: "data" }, (app.data ?? []).map(dataPlace)),
    h("div.buttons", { key: "now" }, button("Back up now", "backup"), model.rights.may_act && h("a.button", { href: "#/settings" }, "Targets")),
    h("ul.rows", { key: "drills" }, details.drills.map(drill)),
    rows.length
      ? h("div.buttons", { key: "past" }, [
          select("Backup", at ? choices : [["", "Choose a time"], ...choices], at, (value) => feed.choose({ at: value })),
          at !== "" && hasFolders && select("How to restore host folders", FOLDER_MODES, feed.folders, (folders) => feed.choose({ folders })),
          at !== "" && [button("Open a copy", "open", { at }), button("Restore", "restore", { at, folders: feed.folders })],
        ])
      : !error && h("p.aside", null, feed.backups ? "There is no backup to restore yet." : "Listing the backups…"),
    at !== "" && h("small", null, times.get(at).find((row) => row.summary)?.summary),
    warnings.map((text) => h("p.caution", null, text)),
    error && errorText(error),
  );
}

function updatePanel({ details, button }) {
  const { policy, services, last, stage, state } = details.updates;
  const row = ({ service, image, status, failure }) =>
    h("li", { key: service }, h("div", null, `${service}: ${image} `, pill(...IMAGE_STATES[status]), h("small.line", null, failure)));
  const paused = state === "revoked" ? "Stopped, because the account's key was replaced. A check resumes them: " : "";
  return section(
    "updates",
    "Updates",
    h("p", null, policy ? `${paused}${policy}` : "Unattended updates are off."),
    h("ul.rows", { key: "images" }, services.map(row)),
    stage && h("p", null, stage === "watch" ? "The update is live, and is watched for a few minutes." : `An update is in the stage ${stage}.`),
    last && h(last.is_failure ? "p.bad" : "p", null, `${dateTime(last.at_ms)}: ${last.text}`),
    h("div.buttons", { key: "buttons" }, button("Check for updates", "check"), button("Update now", "update")),
  );
}

function releasePanel({ details, button }) {
  const row = ({ number, created_ms: createdMs, outcome, is_current: isCurrent, changes, reason, rollback_of: earlier }) =>
    h("li", { key: number }, [
      h("div", null, [
        h("b", null, `Release ${number} `),
        pill(OUTCOME_TONES[outcome] ?? "idle", isCurrent && outcome === "applied" ? "current" : outcome),
        h("small.line", null, [dateTime(createdMs), earlier && `back to release ${earlier}`, ...changes, reason].filter(Boolean).join(", ")),
      ]),
      outcome === "applied" && !isCurrent && button("Roll back", "rollback", { release: number }, { "aria-label": `Roll back to release ${number}` }),
    ]);
  return section("releases", "Releases", h("ul.rows", null, details.releases.map(row).reverse()));
}

function filePanel({ app, details }) {
  const { rows, error } = details.files ?? {};
  const row = ({ name, text }) => h("li", { key: name }, text ? h("details.file", null, h("summary", null, name), h("pre", null, text)) : name);
  return (
    (rows || error) &&
    section(
      "files",
      "Files",
      error ? errorText(error) : h("ul.rows", { key: "rows" }, rows.map(row)),
      h("p.aside", { key: "command" }, "To write them to a directory: ", h("code", null, `formation app files ${app.name} DIRECTORY`)),
    )
  );
}

// The problem of a machine or a target that is away stands for all that it causes.
function warningsOf(warnings, name, account) {
  const own = warnings.filter((each) => each.app === name && each.owner === account);
  const causes = warnings.filter((each) => each.cause_id && own.some((one) => one.part_of === each.cause_id));
  return [...causes, ...own.filter((each) => !each.part_of)];
}
