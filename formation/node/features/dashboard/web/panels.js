// The cluster page (diagram, VMs, consensus, events), the node page, and the panels that pages share. Pure.

import { h } from "./dom.js";
import {
  committee,
  committeeText,
  copyOf,
  eventDetail,
  isRenewal,
  listedEvents,
  nameOf,
  nodeState,
  passes,
  phaseOf,
  portsOf,
  rates,
  toneOf,
} from "./model.js";
import { clock, count, cpusOf, cut, duration, memoryOf, mib, number, reservedCpus, size } from "./text.js";
import { hasLinks, topology } from "./topology.js";

// A browser lays out this many rows without a noticeable delay. The filter finds the rest.
const ROW_COUNT_MAX = 500;
const EVENT_ROW_COUNT_MAX = 120;

export function clusterPage(model, act) {
  return h("div.columns", { key: "columns" }, [
    h("div.column", { key: "things" }, [
      panel("Cluster", count(model.nodes.length, "node"), h("div.picture", { ready: act.measure }, topology(model)), legend(model)),
      vmPanel(model),
      nodePanel(model),
    ]),
    h("div.column.side", { key: "side" }, [consensusPanel(model), eventPanel(model, model.events)]),
  ]);
}

export function panel(title, aside, ...content) {
  return h("section.panel", { key: title }, h("h2", null, title, h("span.aside", null, aside)), content);
}

export function back() {
  return h("a.back", { href: "#/", title: "Esc" }, "← Apps");
}

export function pill(tone, text) {
  return h(`span.pill.${tone}`, null, text);
}

function legend(model) {
  if (!model.isOnMesh || model.nodes.length < 2 || !hasLinks(model)) return null;
  const lines = { up: "tunnel up", down: "tunnel down", reported: "between other nodes, not verified" };
  return h("p.legend", null, Object.entries(lines).map(([tone, text]) => h("span", null, h("i", { class: tone }), text)));
}

export function vmPanel(model, title = "VMs") {
  const rows = model.vms.filter((vm) =>
    passes(model.filter, vm.spec.name, vm.spec.app?.app ?? "", phaseOf(vm), vm.node, vm.spec.image_name, vm.reason, ...vm.labels, ...portsOf(vm)),
  );
  const hasCopies = rows.some((vm) => copyOf(vm, 0));
  return panel(
    title,
    rows.length === model.vms.length ? phaseCounts(model.vms) : `${rows.length} of ${model.vms.length}`,
    rows.length
      ? h("table.vms", null, [
          heads("Name", "Phase", "Node", "Image", "Size", "Use", "Ports", ...(hasCopies ? ["Copy"] : [])),
          h("tbody", null, rows.slice(0, ROW_COUNT_MAX).map((vm) => vmRow(vm, hasCopies, model.seenMs))),
        ])
      : nothing(model.vms.length ? "No VM matches." : "No VMs yet."),
    rows.length > ROW_COUNT_MAX && nothing(`${rows.length - ROW_COUNT_MAX} more: use the filter to find them.`),
  );
}

/** For example `5 running, 1 failed`, most frequent first. */
function phaseCounts(vms) {
  const counts = new Map();
  for (const phase of vms.map(phaseOf)) counts.set(phase, (counts.get(phase) ?? 0) + 1);
  return [...counts].sort(([, a], [, b]) => b - a).map(([phase, total]) => `${total} ${phase}`).join(", ");
}

function vmRow(vm, hasCopies, nowMs) {
  const copy = copyOf(vm, nowMs);
  const ports = portsOf(vm);
  return h("tr", { key: vm.vm_id }, [
    h("td.name", null, h("a", { href: `#/vm/${vm.vm_id}` }, vm.spec.name)),
    h("td", null, pill(toneOf(phaseOf(vm)), phaseOf(vm)), vm.reason && h("span.reason", null, vm.reason)),
    h("td.figure", null, vm.node || "–"),
    h("td.wide", null, cut(vm.spec.image_name, 28)),
    h("td.wide.figure", null, `${cpusOf(vm.spec)} × ${memoryOf(vm.spec)}`),
    h("td.wide.figure", null, useText(vm.use)),
    h("td.mono.ports", null, ports.map((text) => h("span", null, text))),
    hasCopies && h("td.copy", { title: vm.copies?.cause ?? "" }, copy && pill(copy.tone, copy.text)),
  ]);
}

/** For example `3 % CPU · 96 MiB · 1.2 GiB disk`. A VM without a process uses only disks. */
export function useText(use) {
  if (!use) return "–";
  const process = use.memory_bytes ? [`${use.cpu_percent} % CPU`, size(use.memory_bytes)] : [];
  if (!use.disks.length) return process.join(" · ") || "–";
  return [...process, `${size(use.disks.reduce((sum, disk) => sum + disk.used_bytes, 0))} disk`].join(" · ");
}

export function nodePanel(model) {
  const rows = model.nodes.filter((node) => passes(model.filter, node.name, node.hypervisor, node.version, nodeState(node).text));
  return panel(
    "Machines",
    "reserved / offered",
    h("table.nodes", null, [
      heads("Name", "State", "vCPU", "Memory", "Disk", "Hypervisor", "Version"),
      h("tbody", null, rows.slice(0, ROW_COUNT_MAX).map(nodeRow)),
    ]),
  );
}

function nodeRow(node) {
  const { tone, text } = nodeState(node);
  const { promised, capacity } = node;
  return h("tr", { key: node.node_id }, [
    h("td.name", null, h("a", { href: `#/node/${node.node_id}` }, node.name)),
    h("td", null, pill(tone, text)),
    h("td.figure", null, gauge(reservedCpus(promised), capacity.vcpus, String)),
    h("td.figure", null, gauge(promised.memory_mib, capacity.memory_mib, mib)),
    h("td.figure.wide", null, gauge(promised.disk_gib, capacity.disk_gib, (gib) => mib(gib * 1024))),
    h("td.wide", null, cut(node.hypervisor || "none", 20)),
    h("td.wide.figure", null, cut(node.version, 12)),
  ]);
}

/** Usage of a resource, as text and as a bar. */
export function gauge(used, all, shown) {
  const part = all > 0 ? Math.min(1, used / all) : 0;
  return h("span.gauge", { part, class: part > 0.9 ? "full" : "" }, `${shown(used)} / ${shown(all)}`);
}

function consensusPanel(model) {
  const now = committee(model);
  const { state } = model.status;
  const { tolerance } = model.status.network;
  const perSecond = rates(model.history, "certified");
  return panel(
    "Consensus",
    `epoch ${number(state.epoch)}`,
    h("div.quorum", { role: "img", "aria-label": committeeText(now) }, [
      [...now.voters]
        .sort((a, b) => b.online - a.online)
        .map((voter, index) => h("i", { class: `${voter.online ? "on" : "off"}${index + 1 === now.needed ? " needed" : ""}` })),
    ]),
    h("p", { class: now.hasQuorum ? "" : "bad" }, committeeText(now)),
    tolerance && h("p", null, `Tolerates ${tolerance.text}.`),
    tolerance?.advice ? h("p", null, `${tolerance.advice}: `, h("code", null, tolerance.command)) : null,
    h("table.voters", null, [
      heads("Voter", "State", "Last ack", "Not final"),
      h("tbody", null, now.voters.map(voterRow)),
    ]),
    facts([
      ["Height", number(state.height)],
      ["Certified", number(state.certified_count)],
      ["Waiting for a quorum", number(state.uncertified_count)],
      ["Checkpoint", model.checkpoint ? `${number(model.checkpoint.height)}, ${duration(model.checkpoint.age_ms / 1000)} old` : "none yet"],
      ["Replication", model.nodes.length < 2 ? "single node" : state.is_level ? "up to date" : "catching up"],
      ["Operations", h("span", null, perSecond.length > 1 && curve(perSecond), ` ${(perSecond.at(-1) ?? 0).toFixed(1)} per second`)],
    ]),
  );
}

function voterRow(voter) {
  return h("tr", { key: voter.node_id }, [
    h("td.name", null, voter.name),
    h("td", null, pill(voter.online ? "good" : "bad", voter.online ? "online" : "offline")),
    h("td.figure", null, voter.last_ack_age_s === null ? "none yet" : `${duration(voter.last_ack_age_s)} ago`),
    h("td.figure", null, voter.lag ? count(voter.lag, "block") : "–"),
  ]);
}

export function eventPanel(model, events) {
  const rows = listedEvents(model, events);
  const note = events.some(isRenewal) ? "filter by “renew” for lease renewals" : "newest first";
  return panel(
    "Events",
    model.filter ? `${rows.length} of ${events.length}` : note,
    rows.length
      ? h("ol.events", null, rows.slice(0, EVENT_ROW_COUNT_MAX).map((event) => eventRow(model, event)))
      : nothing(model.filter ? "No event matches." : "No recent events."),
  );
}

function eventRow(model, event) {
  const tone = event.void ? "void" : { "vm.ready": "good", "vm.failed": "bad" }[event.verb] ?? "";
  return h("li", { key: event.id, class: tone }, [
    h("time", { title: new Date(event.at_ms).toISOString() }, clock(event.at_ms)),
    h("i", { class: event.level, title: event.level }),
    h("b", null, event.verb),
    h("span", null, cut(nameOf(model, event.object_id), 40)),
    h("small", null, [nameOf(model, event.node_id), eventDetail(event)].filter(Boolean).join(" · ")),
  ]);
}

/** A list of names and values; rows with an empty value are omitted. */
export function facts(rows) {
  const known = rows.filter(([, value]) => value && value.length !== 0);
  return h("dl.facts", null, known.map(([name, value]) => [h("dt", null, name), h("dd", null, value)]));
}

/** A sparkline, oldest value first, scaled so that `most` is at the top. */
export function curve(figures, most = Math.max(1, ...figures)) {
  const [width, height] = [96, 18];
  const step = width / Math.max(1, figures.length - 1);
  const points = figures.map((figure, index) => `${(index * step).toFixed(1)},${(height - 1 - (figure / most) * (height - 2)).toFixed(1)}`);
  return h("svg.curve", { viewBox: `0 0 ${width} ${height}`, width, height, "aria-hidden": "true" }, h("polyline", { points: points.join(" ") }));
}

export function nothing(text) {
  return h("p.nothing", null, text);
}

export function nodePage(model, id) {
  const node = model.nodes.find((one) => one.node_id === id);
  if (!node) return [nothing("Node not found.")];
  const { tone, text } = nodeState(node);
  const here = model.vms.filter((vm) => vm.placement?.node_id === id);
  return [
    h("div.title", { key: "title" }, back(), h("h1", null, node.name), pill(tone, text)),
    h("div.columns", { key: "columns" }, [
      h("div.column", { key: "things" }, [
        vmPanel({ ...model, vms: here }),
        eventPanel(model, model.events.filter((event) => event.node_id === id)),
      ]),
      h("div.column.side", { key: "side" }, [
        panel(
          "Node",
          "",
          facts([
            ["Id", h("span.mono", null, node.node_id)],
            ["vCPU", gauge(reservedCpus(node.promised), node.capacity.vcpus, String)],
            ["Memory", gauge(node.promised.memory_mib, node.capacity.memory_mib, mib)],
            ["Disk", gauge(node.promised.disk_gib, node.capacity.disk_gib, (gib) => mib(gib * 1024))],
            ["Hypervisor", node.hypervisor || "none"],
            ["Public address", node.public_address || "–"],
            ["Addresses", node.addresses.map((address) => h("span.mono.line", null, address))],
            ["Labels", Object.entries(node.labels).map(([name, value]) => h("span.mono.line", null, `${name}=${value}`))],
            ["Version", node.trial_period ? `${node.version}, in its trial period until ${node.trial_period.ends_on}` : node.version],
          ]),
        ),
      ]),
    ]),
  ];
}

function heads(...names) {
  const wide = new Set(["Image", "Size", "Use", "Disk", "Hypervisor", "Version"]);
  return h("thead", null, h("tr", null, names.map((name) => h("th", { class: wide.has(name) ? "wide" : "" }, name))));
}

