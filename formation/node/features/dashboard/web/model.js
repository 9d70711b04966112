// The dashboard's state and the values derived from it. Pure: the current time is passed in.

import { duration, shortId } from "./text.js";

// Enough to scroll through; `formation events` shows more.
export const EVENT_COUNT_MAX = 400;
// Lease renewals have their own limit, so that they never push other events out.
export const RENEWAL_COUNT_MAX = 100;
export const LOG_LINE_COUNT_MAX = 2000;
// Polls kept for the sparklines: a few minutes.
export const HISTORY_COUNT_MAX = 90;
// Older data is marked as stale.
export const STALE_MS = 10_000;

const LEVELS = ["observed", "certified", "final"];

/** VM phase → display tone: `good`, `busy`, `bad` or `idle`. */
const TONES = {
  running: "good",
  pending: "busy",
  placing: "busy",
  fetching: "busy",
  attaching: "busy",
  booting: "busy",
  stopping: "busy",
  deleting: "busy",
  failed: "bad",
  unknown: "bad",
};

export function emptyModel() {
  return {
    rights: { account: "", may_act: false, consoles: [] },
    overview: null,
    status: null,
    nodes: [],
    vms: [],
    lanes: [],
    checkpoint: null,
    tunnels: new Map(),
    isOnMesh: false,
    events: [],
    history: [],
    seenMs: 0,
    error: null,
    filter: "",
    width: 900,
  };
}

export function withPoll(model, { overview, status, nodes, vms, state, mesh }, nowMs) {
  const history = [...model.history, { ms: nowMs, final: status.state.final_count, certified: status.state.certified_count }];
  return {
    ...model,
    overview,
    status,
    nodes: sorted(nodes, (node) => node.name),
    vms: sorted(vms, (vm) => vm.spec.name),
    lanes: state.lanes,
    checkpoint: state.checkpoint,
    tunnels: new Map(mesh.peers.map((peer) => [peer.node_id, peer])),
    isOnMesh: mesh.is_joined,
    history: history.slice(-HISTORY_COUNT_MAX),
    seenMs: nowMs,
    error: null,
  };
}

/** Merge new events, newest first. An operation is reported once per level; it keeps one row, at its highest level. */
export function withEvents(events, news) {
  const byOp = new Map(events.map((event) => [event.id, event]));
  for (const data of news) {
    const id = data.op || [data.verb, data.object_id, data.node_id, data.at_ms].join(" ");
    const known = byOp.get(id);
    if (!known || LEVELS.indexOf(data.level) >= LEVELS.indexOf(known.level)) byOp.set(id, { ...data, id });
  }
  const free = { renewals: RENEWAL_COUNT_MAX, others: EVENT_COUNT_MAX };
  return [...byOp.values()]
    .sort((a, b) => b.at_ms - a.at_ms || b.position - a.position)
    .filter((event) => free[isRenewal(event) ? "renewals" : "others"]-- > 0);
}

/** Whether an event is a routine lease renewal. A void renewal is not routine: the holder may have lost its lease. */
export function isRenewal(event) {
  return event.verb === "claim.renewed" && !event.void;
}

/** The events that match the filter. Lease renewals are listed only when the filter contains "renew". */
export function listedEvents(model, events) {
  const wantsRenewals = /^[^!]*renew/iu.test(model.filter);
  return events.filter(
    (event) =>
      (wantsRenewals || !isRenewal(event)) &&
      passes(model.filter, event.verb, nameOf(model, event.object_id), nameOf(model, event.node_id), eventDetail(event)),
  );
}

/** The phase to show: `sleeping` for a running VM that is asleep. */
export function phaseOf(vm) {
  return vm.phase === "running" && vm.status?.is_asleep ? "sleeping" : vm.phase;
}

export function toneOf(phase) {
  return TONES[phase] ?? "idle";
}

/** A short summary of an event's fields. */
export function eventDetail(event) {
  if (event.void) return `void: ${event.void}`;
  const fields = event.fields ?? {};
  const values = ["reason", "why", "name", "image_name", "hypervisor", "desired", "label"].map((name) => fields[name]);
  const texts = values.filter((value) => typeof value === "string" && value);
  if (fields.boot_ms) texts.push(`in ${(fields.boot_ms / 1000).toFixed(1)} s`);
  return texts.join(" · ");
}

export function nameOf(model, id) {
  const known = model.nodes.find((node) => node.node_id === id)?.name ?? model.vms.find((vm) => vm.vm_id === id)?.spec.name;
  return known ?? shortId(id);
}

/** The newest good copy of a VM's disks as `{tone, text}`; null if the VM needs none. */
export function copyOf(vm, nowMs) {
  const copies = vm.copies;
  if (!copies || copies.state === "empty" || (copies.state === "off" && !copies.holders.length && !copies.activity)) return null;
  const percent = copies.total_bytes ? ` ${Math.floor((100 * copies.done_bytes) / copies.total_bytes)} %` : "";
  const age = duration((nowMs - copies.taken_ms) / 1000);
  const none = copies.state === "starting" ? "first copy" : copies.state === "off" ? "" : "no copy";
  const held = copies.holders.length ? `${copies.state === "late" ? "late: " : ""}${age} old, on ${copies.holders.join(", ")}` : none;
  const tone = { current: "good", late: "bad", missing: "bad", off: "idle" }[copies.state] ?? "busy";
  return { tone, text: [held, copies.activity && `${copies.activity}${percent}`].filter(Boolean).join("; ") };
}

export function portsOf(vm) {
  const address = vm.status.address?.includes(":") ? `[${vm.status.address}]` : vm.status.address;
  return (vm.status.ports ?? []).map(([guest, transport, host]) => `${address}:${host} → ${guest}/${transport}`);
}

/** The voters, how many are online, and how many more can fail without losing the quorum. */
export function committee(model) {
  const { state, network } = model.status;
  const lagOf = new Map();
  for (const lane of model.lanes) if (lane.condition === "open") lagOf.set(lane.node_id, lane.lag_count);
  const voters = state.voters.map((voter) => ({ ...voter, lag: lagOf.get(voter.node_id) ?? null }));
  const online = voters.filter((voter) => voter.online).length;
  const spare = online - network.quorum_size;
  return { voters, online, needed: network.quorum_size, spare, hasQuorum: state.has_quorum };
}

export function committeeText({ voters, online, needed, spare, hasQuorum }) {
  const summary = `${online} of ${voters.length} voters are online, ${needed} are needed`;
  if (!hasQuorum) return `${summary}: writes are blocked`;
  return `${summary}: ${spare ? `${spare} more can fail` : "one more failure loses the quorum"}`;
}

/** Operations per second between polls, oldest first. */
export function rates(history, name) {
  return history.slice(1).map((point, index) => {
    const before = history[index];
    const seconds = (point.ms - before.ms) / 1000;
    return seconds > 0 ? Math.max(0, point[name] - before[name]) / seconds : 0;
  });
}

/** Whether any of a row's texts contains the filter; `!text` inverts the match. */
export function passes(filter, ...texts) {
  const wanted = filter.trim().toLowerCase();
  if (!wanted || wanted === "!") return true;
  const has = (part) => texts.join(" ").toLowerCase().includes(part);
  return wanted.startsWith("!") ? !has(wanted.slice(1)) : has(wanted);
}

export function nodeState(node) {
  if (!node.live) return { tone: "bad", text: `offline for ${duration(node.silent_s)}` };
  if (node.cordon !== "open") return { tone: "busy", text: node.cordon };
  return { tone: "good", text: "online" };
}

/** Append text to a log, continuing an unfinished last line. `first` is the number of the first line kept. */
export function withLog({ first, lines }, text) {
  const last = lines.at(-1) ?? "";
  const joined = [...lines.slice(0, -1), ...(last + text.replaceAll("\r\n", "\n").replaceAll("\r", "\n")).split("\n")];
  const dropped = Math.max(0, joined.length - LOG_LINE_COUNT_MAX);
  return { first: first + dropped, lines: joined.slice(dropped) };
}

function sorted(rows, nameOfRow) {
  return [...rows].sort((a, b) => nameOfRow(a).localeCompare(nameOfRow(b), "en", { numeric: true }));
}
