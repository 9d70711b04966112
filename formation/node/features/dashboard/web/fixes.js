// The buttons below a problem. One that needs work on a machine, such as a full disk, has only its hint. Pure.

import { h } from "./dom.js";

const LOG = { label: "Read the log", section: "log" };
const BACKUPS = { label: "Restore…", section: "backups" };
const RESTART = { label: "Restart", kind: "restart" };
const BACK_UP = { label: "Back up now", kind: "backup" };
const RELEASES = { label: "Roll back…", section: "releases" };
const RECOVER = { label: "Recover…", kind: "recover" };
// These problems concern no single app.
const HOME_FIXES = { node: [RECOVER], quorum: [RECOVER], recovery: [{ ...RECOVER, label: "Try again" }] };
const FIXES = {
  service: [LOG, RESTART, BACKUPS],
  job: [LOG, { label: "Start", kind: "start" }],
  memory: [LOG],
  failover: [LOG, BACKUPS],
  copy: [BACKUPS],
  backup: [BACK_UP],
  drill: [{ label: "Test the restore…", section: "backups" }, BACK_UP],
  update: [{ label: "Update again", kind: "update" }, LOG],
  release: [RELEASES, { label: "Start", kind: "start" }],
  workflow: [LOG, RELEASES],
  "workflow-revoked": [{ label: "Review the updates", section: "updates" }],
  lan: [RESTART],
};

export function fixesOf({ kind, app, owner }, rights) {
  if (Object.hasOwn(HOME_FIXES, kind)) return rights.may_act ? HOME_FIXES[kind] : [];
  if (!app || owner !== rights.account) return [];
  return (Object.hasOwn(FIXES, kind) ? FIXES[kind] : []).filter((fix) => rights.may_act || fix === LOG);
}

export function fixes(model, warning, act) {
  const { app = "" } = warning;
  const button = ({ label, kind, section }) =>
    h("button.button", { onclick: () => (kind ? act.start({ kind, app }) : act.reveal(app, section)) }, label);
  const found = fixesOf(warning, model.rights);
  return found.length > 0 && h("div.buttons", null, found.map(button));
}
