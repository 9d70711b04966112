// The cluster diagram: each node with its VMs, and the mesh between them. Pure.
//
// A node knows the state of its own tunnels only. A thin line between two other nodes means only that both report being on the
// mesh. Small clusters are drawn as a ring, large ones in rows.

import { h } from "./dom.js";
import { nodeState, phaseOf, toneOf } from "./model.js";
import { count, cut, duration, reservedCpus, size } from "./text.js";

const GAP = 20;
const CARD_WIDTH = 190;
const CARD_WIDTH_MIN = 150;
const HEAD_HEIGHT = 46;
const ROW_HEIGHT = 19;
const ROW_COUNT_MAX = 4;
const RING_COUNT_MAX = 8;
// For up to four nodes, and for more.
const RING_WIDTH_MIN = [600, 860];
const RING_WIDTH_MAX = [720, 920];
const SHOWN_COUNT_MAX = 48;
// Character width of the 11 px monospace font, so that text can be truncated without measuring.
const LETTER_WIDTH = 6.7;
// Approximate character width of node names, which are bold and proportional.
const NAME_LETTER_WIDTH = 8;
// Skip the diagram's links when tabbing: the tables have the same links for keyboards and screen readers.
const UNREAD = { tabindex: "-1" };

/** Lay out the node cards: `{places: [{x, y}], cardWidth, height, hasLinks}`; x and y are card centres. */
export function arrange(count, width, cardHeight) {
  const isLarge = Number(count > 4);
  if (count > RING_COUNT_MAX || width < RING_WIDTH_MIN[isLarge]) return inRows(count, width, cardHeight);
  const height = cardHeight * (count < 3 ? 1 : count < 5 ? 2 : 3.4) + (count < 3 ? 2 : 64);
  const across = (Math.min(width, RING_WIDTH_MAX[isLarge]) - CARD_WIDTH) / 2 - 1;
  const down = (height - cardHeight) / 2 - 1;
  const places = ring(count).map(([x, y]) => ({ x: width / 2 + x * across, y: height / 2 + y * down }));
  return { places, cardWidth: CARD_WIDTH, height, hasLinks: true };
}

/** Positions from -1 to 1. Two nodes sit side by side, four in the corners; other rings start at the top. */
function ring(count) {
  if (count === 1) return [[0, 0]];
  if (count === 2) return [[-0.7, 0], [0.7, 0]];
  if (count === 4) return [[-1, -1], [1, -1], [1, 1], [-1, 1]];
  const turn = (index) => (index / count) * 2 * Math.PI - Math.PI / 2;
  return Array.from({ length: count }, (_, index) => [Math.cos(turn(index)), Math.sin(turn(index))]);
}

function inRows(count, width, cardHeight) {
  const columns = Math.max(1, Math.min(count, Math.floor((width + GAP) / (CARD_WIDTH_MIN + GAP))));
  const cardWidth = Math.min(CARD_WIDTH * 1.2, (width - GAP * (columns - 1)) / columns);
  const places = Array.from({ length: count }, (_, index) => ({
    x: cardWidth / 2 + (index % columns) * (cardWidth + GAP),
    y: cardHeight / 2 + 1 + Math.floor(index / columns) * (cardHeight + GAP),
  }));
  // With many rows, lines would pass behind other cards and suggest that traffic goes through those nodes.
  return { places, cardWidth, height: Math.ceil(count / columns) * (cardHeight + GAP) - GAP + 2, hasLinks: count <= 4 };
}

/** Whether there is space for lines between the nodes. */
export function hasLinks(model) {
  return arrange(model.nodes.length, model.width, ROW_HEIGHT).hasLinks;
}

export function topology(model) {
  const nodes = model.nodes.slice(0, SHOWN_COUNT_MAX);
  const vmsOf = new Map(nodes.map((node) => [node.node_id, []]));
  for (const vm of model.vms) if (vm.placement && vm.phase !== "gone") vmsOf.get(vm.placement.node_id)?.push(vm);
  const rows = Math.min(ROW_COUNT_MAX, Math.max(1, ...[...vmsOf.values()].map((vms) => vms.length)));
  const cardHeight = HEAD_HEIGHT + rows * ROW_HEIGHT + 8;
  const { places, cardWidth, height } = arrange(nodes.length, model.width, cardHeight);
  const ownId = model.status.node.id;
  return h(
    "svg.topology",
    { viewBox: `0 0 ${model.width} ${height}`, width: model.width, height, role: "img", "aria-label": label(model) },
    hasLinks(model) && links(model, nodes, places, ownId),
    nodes.map((node, index) => card(node, vmsOf.get(node.node_id), places[index], { cardWidth, cardHeight, rows, ownId })),
  );
}

function label(model) {
  return `${count(model.nodes.length, "node")} with ${count(model.vms.length, "VM")}; the tables below have the same information`;
}

function links(model, nodes, places, ownId) {
  const lines = [];
  nodes.forEach((one, first) =>
    nodes.slice(first + 1).forEach((other, offset) => {
      const far = one.node_id === ownId ? other : other.node_id === ownId ? one : null;
      const [from, to] = [places[first], places[first + 1 + offset]];
      const { tone, title } = far ? tunnel(model, far) : { tone: one.mesh && other.mesh ? "reported" : "none", title: "" };
      if (tone === "none") return;
      const ends = { x1: from.x, y1: from.y, x2: to.x, y2: to.y };
      lines.push(h(`line.link.${tone}`, { key: `${one.node_id} ${other.node_id}`, ...ends }, title && h("title", null, title)));
    }),
  );
  return h("g", { key: "links" }, lines);
}

/** The tone and tooltip for the link from this node to another. */
export function tunnel(model, far) {
  const known = model.tunnels.get(far.node_id);
  if (known?.is_up) {
    const traffic = `${size(known.sent_bytes)} sent, ${size(known.received_bytes)} received`;
    return { tone: "up", title: `tunnel to ${far.name}: last heard ${duration(known.heard_ago_s)} ago, ${traffic}` };
  }
  if (known) return { tone: "down", title: `tunnel to ${far.name}: down` };
  const peer = model.status.peers.find((one) => one.node_id === far.node_id);
  return peer?.connected ? { tone: "peer", title: `connected to ${far.name}, without a tunnel` } : { tone: "none", title: "" };
}

function card(node, vms, place, { cardWidth, cardHeight, rows, ownId }) {
  const { tone, text } = nodeState(node);
  const [left, top] = [place.x - cardWidth / 2, place.y - cardHeight / 2];
  const letters = Math.floor((cardWidth - 40) / LETTER_WIDTH);
  const shown = vms.length > rows ? vms.slice(0, rows - 1) : vms;
  const isOwn = node.node_id === ownId;
  return h(
    // A nested svg clips names that are wider than estimated.
    `svg.node.${tone}`,
    { key: node.node_id, x: left.toFixed(1), y: top.toFixed(1), width: cardWidth, height: cardHeight },
    h("rect.card", { class: isOwn ? "own" : "", x: 0.5, y: 0.5, width: cardWidth - 1, height: cardHeight - 1, rx: 7 }),
    h("a", { href: `#/node/${node.node_id}`, ...UNREAD }, [
      h("circle.dot", { cx: 14, cy: 17, r: 4 }),
      h("text.name", { x: 25, y: 21 }, cut(node.name, Math.floor((cardWidth - (isOwn ? 95 : 35)) / NAME_LETTER_WIDTH))),
      isOwn && h("text.aside", { x: cardWidth - 10, y: 21, "text-anchor": "end" }, "this node"),
      h("text.aside", { x: 25, y: 36 }, tone === "good" ? load(node) : text),
      h("title", null, `${node.name}: ${text}`),
    ]),
    shown.map((vm, index) => vmRow(vm, HEAD_HEIGHT + index * ROW_HEIGHT, cardWidth, letters)),
    vms.length > shown.length &&
      h("text.aside", { key: "more", x: 25, y: HEAD_HEIGHT + shown.length * ROW_HEIGHT + 13 }, `${vms.length - shown.length} more`),
    !vms.length && h("text.aside", { key: "none", x: 25, y: HEAD_HEIGHT + 13 }, node.hypervisor ? "no VMs" : "no hypervisor"),
  );
}

function load(node) {
  const memory = Math.round((100 * node.promised.memory_mib) / (node.capacity.memory_mib || 1));
  return `${reservedCpus(node.promised)}/${node.capacity.vcpus} CPU · ${memory}% RAM`;
}

function vmRow(vm, top, cardWidth, letters) {
  return h(
    `a.vm.${toneOf(phaseOf(vm))}`,
    { key: vm.vm_id, href: `#/vm/${vm.vm_id}`, ...UNREAD },
    h("rect.hit", { x: 6, y: top, width: cardWidth - 12, height: ROW_HEIGHT - 1, rx: 4 }),
    h("rect.chip", { x: 11, y: top + 6, width: 7, height: 7, rx: 1.5 }),
    h("text.mono", { x: 25, y: top + 13 }, cut(vm.spec.name, letters)),
    h("title", null, `${vm.spec.name}: ${phaseOf(vm)}${vm.reason ? `, ${vm.reason}` : ""}`),
  );
}
