// Entry point: polls the node, follows its events, and renders the page that the URL fragment selects.
//
// `#/` shows the apps, `#/cluster` the internals, and `#/deploy` and `#/settings` forms. `#/app/NAME`, `#/vm/ID` and
// `#/node/ID` are detail pages. No address starts an action. A hidden tab does not poll.

import { Actions } from "./actions.js";
import { appPage } from "./app.js";
import { AppFeed } from "./app_feed.js";
import { deployPage } from "./deploy.js";
import { h, patch } from "./dom.js";
import { headline, homePage } from "./home.js";
import { STALE_MS, emptyModel, isRenewal, withEvents, withPoll } from "./model.js";
import { clusterPage, nodePage, nothing, pill } from "./panels.js";
import { Settings, settingsPage } from "./settings.js";
import { taskPanel } from "./task.js";
import { duration } from "./text.js";
import { vmPage } from "./vm.js";
import { VmFeed } from "./vm_feed.js";
import { EventReader, IS_PAIRED, get, hasSession, pieces, post, rights, signIn, signOut } from "./wire.js";

// Ages and loads change without any event.
const POLL_INTERVAL_MS = 3000;
// A burst of events triggers a single poll.
const POLL_AFTER_EVENT_MS = 300;
const RETRY_MS = 2000;
const EVENTS_SINCE = "1h";

const page = document.getElementById("page");
let model = emptyModel();
let isSignedIn = false;
/** Ends the loops of the present session. */
let lifetime = new AbortController();
/** Shortens the wait before the next poll. */
let pollSoon = () => {};
let isPainting = false;
const vmFeed = new VmFeed(paint);
const appFeed = new AppFeed(paint);
const settings = new Settings(paint);
const actions = new Actions(paint, () => {
  settings.read();
  appFeed.reopen();
  pollSoon();
});

function change(changed) {
  model = { ...model, ...changed };
  paint();
}

/** Render at most once per animation frame. */
function paint() {
  if (isPainting) return;
  isPainting = true;
  requestAnimationFrame(() => {
    isPainting = false;
    const isStale = model.error !== null || (model.seenMs > 0 && Date.now() - model.seenMs > STALE_MS);
    const main = () => h("main", { key: "main", class: isStale ? "stale" : "" }, isStale && staleNotice(), content(isStale));
    patch(page, isSignedIn ? [bar(isStale), main()] : [signedOut()]);
  });
}

function staleNotice() {
  const age = model.seenMs ? `This page shows how things were ${duration((Date.now() - model.seenMs) / 1000)} ago. ` : "";
  const text = model.error?.status ? `The request failed: ${model.error.message}` : model.error ? "No connection to the node" : "Updating…";
  return headline({ tone: model.error ? "bad" : "idle", text, hint: `${age}Check the node with formation status` });
}

function content(isStale) {
  if (!model.status) return !isStale && nothing("Loading…");
  if (location.hash === "#/cluster") return clusterPage(model, { measure });
  const { kind, id } = route();
  if (kind === "node") return nodePage(model, id);
  if (kind === "app") return appPage(model, id, appFeed, actions);
  if (kind === "deploy") return deployPage(model, actions);
  if (kind === "settings") return settingsPage(model, settings, actions);
  if (kind !== "vm") return homePage(model, isStale, actions, recoveryPanels());
  const vm = model.vms.find((one) => one.vm_id === id);
  return vm ? vmPage(model, vm, vmFeed, vmFeed) : nothing("VM not found. It may have been deleted.");
}

function recoveryPanels() {
  return actions.tasksOf("").filter((task) => task.kind === "recover").map((task) => taskPanel(task, actions));
}

function route() {
  const [, kind = "", id = ""] = /^#\/(vm|node|app|deploy|settings)(?:\/([\w:.-]+))?$/u.exec(location.hash) ?? [];
  return { kind, id };
}

/** Stream what the present page shows, and nothing else. */
function showFeeds() {
  const { kind, id } = isSignedIn ? route() : {};
  vmFeed.show((kind === "vm" && !document.hidden && model.vms.find((vm) => vm.vm_id === id)) || null);
  appFeed.show(kind === "app" && model.rights.account ? id : "", !document.hidden);
  settings.show(kind === "settings" && model.rights.may_act);
}

function bar(isStale) {
  const { status } = model;
  const hasLists = !["app", "deploy", "settings"].includes(route().kind);
  const link = (href, text) => h("a", { href, "aria-current": (location.hash || "#/") === href && "page" }, text);
  return h("header", { key: "bar" }, [
    h("a.mark", { href: "#/" }, mark(), status?.network.name ?? "Formation"),
    h("nav", null, link("#/", "Apps"), link("#/cluster", "Cluster"), model.rights.may_act && link("#/settings", "Settings")),
    h("input", {
      type: "search",
      hidden: !hasLists,
      placeholder: "Filter  /",
      value: model.filter,
      "aria-label": "Filter the lists; !text excludes matches",
      oninput: (event) => change({ filter: event.target.value }),
    }),
    status && h("span.seen", null, "seen from ", h("b", null, status.node.name)),
    isStale ? pill("bad", "stale") : status && pill("idle", "live"),
    IS_PAIRED && h("button", { onclick: () => confirm("Sign out? You would have to pair this device again.") && endSession() }, "Sign out"),
  ]);
}

function mark() {
  return h("svg", { viewBox: "0 0 16 16", width: 16, height: 16, "aria-hidden": "true" }, [
    h("path", { d: "M3 3H13V13H3ZM3 3L13 13M13 3L3 13" }),
    [3, 13].flatMap((cx) => [3, 13].map((cy) => h("circle", { cx, cy, r: 2.5 }))),
  ]);
}

function signedOut() {
  return h("div.notice", { key: "signed-out" }, [
    h("h1", null, mark(), "Formation"),
    h("p", null, "You are not signed in. On this node's machine, run"),
    h("pre", null, IS_PAIRED ? "formation dashboard pair --allow-actions" : "formation dashboard"),
    h("p", null, `and open the link that it prints. The link works once and expires after ${IS_PAIRED ? "ten" : "two"} minutes.`),
    IS_PAIRED && h("p", null, "If you have paired this browser before, try your bookmark of the dashboard first. It signs you in again."),
  ]);
}

/** Track the diagram's width in the model, so that it is laid out again instead of scaling its text. */
function measure(element) {
  new ResizeObserver(([entry]) => {
    const width = Math.floor(entry.contentRect.width);
    if (width && width !== model.width) change({ width });
  }).observe(element);
}

async function keepPolling(signal) {
  while (!signal.aborted) {
    if (!document.hidden) await poll();
    await new Promise((resolve) => {
      const timer = setTimeout(resolve, POLL_INTERVAL_MS);
      pollSoon = () => {
        clearTimeout(timer);
        setTimeout(resolve, POLL_AFTER_EVENT_MS);
      };
    });
  }
}

async function poll() {
  try {
    // A node that hangs, or a dead SSH tunnel, would otherwise leave the page as it was.
    const signal = AbortSignal.timeout(STALE_MS);
    const names = ["overview", "status", "nodes", "vms", "state", "net/mesh"];
    const [overview, status, nodes, vms, state, mesh] = await Promise.all(names.map((name) => get(`v1/${name}`, signal)));
    model = withPoll(model, { overview, status, nodes, vms, state, mesh }, Date.now());
  } catch (error) {
    if (error.isSignedOut) return leave();
    model = { ...model, error };
  }
  showFeeds();
  paint();
}

async function followEvents(signal) {
  let reader = new EventReader();
  while (!signal.aborted) {
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    const hiding = new AbortController();
    document.addEventListener("visibilitychange", () => hiding.abort(), { signal: hiding.signal });
    try {
      const since = encodeURIComponent(reader.cursor || EVENTS_SINCE);
      for await (const bytes of pieces(`v1/events?since=${since}`, AbortSignal.any([signal, hiding.signal]))) {
        const news = reader.feed(bytes).filter((event) => event.kind !== "gap");
        if (!news.length) continue;
        change({ events: withEvents(model.events, news.map((event) => event.data)) });
        if (!news.every((event) => isRenewal(event.data))) pollSoon();
      }
    } catch (error) {
      if (error.isSignedOut) return leave();
      // After a restart the node has a new feed, which may reject this cursor.
      if (error.status === 400) reader.cursor = "";
    }
    hiding.abort();
    reader = new EventReader(reader.cursor);
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

async function endSession() {
  try {
    await post("sign-out");
    actions.discardDraft();
    leave();
  } catch (error) {
    change({ error });
  }
}

function leave() {
  signOut();
  stop();
  paint();
}

function stop() {
  isSignedIn = false;
  lifetime.abort();
  actions.stop();
  showFeeds();
}

function press(event) {
  const search = page.querySelector("input[type=search]:not([hidden])");
  const isTyping = event.target.matches("input, textarea, select");
  if (event.key === "/" && !isTyping) {
    event.preventDefault();
    search?.focus();
  } else if (event.key === "Escape" && event.target === search) {
    search.value = "";
    search.dispatchEvent(new Event("input"));
    search.blur();
  } else if (event.key === "Escape" && !isTyping) {
    location.hash = "#/";
  }
}

/** Start with the present session, or with a ticket. A reload would lose the form's texts. */
async function begin() {
  stop();
  const { signal } = (lifetime = new AbortController());
  const hasSignedIn = await signIn();
  if (signal.aborted) return;
  isSignedIn = hasSignedIn;
  change({ ...emptyModel(), rights: rights() });
  if (!isSignedIn) return;
  actions.keepPolling();
  keepPolling(signal);
  followEvents(signal);
}

addEventListener("hashchange", () => {
  if (location.hash.startsWith("#sign-in=")) {
    // A new ticket was opened in the same window.
    begin();
    return;
  }
  scrollTo(0, 0);
  showFeeds();
  paint();
});
// Another window has signed in or out.
addEventListener("storage", () => (!isSignedIn && hasSession() ? begin() : change({ rights: rights() })));
addEventListener("beforeunload", (event) => {
  if (actions.hasUnsavedTexts) event.preventDefault();
});
addEventListener("keydown", press);
document.addEventListener("visibilitychange", () => {
  showFeeds();
  paint();
  pollSoon();
});
begin();
