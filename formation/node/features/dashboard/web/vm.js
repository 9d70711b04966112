// The VM page: log, resource usage and status. Pure.

import { h } from "./dom.js";
import { graphs } from "./graph.js";
import { copyOf, phaseOf, portsOf, toneOf } from "./model.js";
import { back, curve, eventPanel, facts, gauge, nothing, panel, pill } from "./panels.js";
import { clean, cpusOf, dateTime, duration, memoryOf, shortId, size, withoutEscapes } from "./text.js";

const PROCESS_ROWS_MAX = 8;

export function vmPage(model, vm, { log, use }, act) {
  const series = model.overview.vm_use[vm.vm_id];
  return [
    h("div.title", { key: "title" }, [
      back(),
      h("h1", null, vm.spec.name),
      pill(toneOf(phaseOf(vm)), phaseOf(vm)),
      h("span", null, [vm.node && `on ${vm.node}`, vm.reason].filter(Boolean).join(": ")),
    ]),
    h("div.columns", { key: "columns" }, [
      h("div.column", { key: "things" }, [series && panel("History", "", graphs(series)), logPanel(vm, log, act), processPanel(use)]),
      h("div.column.side", { key: "side" }, [
        usePanel(use),
        hostUsePanel(vm),
        factPanel(vm, model.seenMs),
        commandPanel(vm),
        eventPanel(model, model.events.filter((event) => event.object_id === vm.vm_id)),
      ]),
    ]),
  ];
}

function logPanel(vm, log, act) {
  const { first, lines } = act.follower.shown(log.text);
  return panel(
    log.isConsole ? "Console" : "Log",
    log.note || (act.follower.isFollowing ? "following" : h("button", { onclick: act.follower.follow }, "go to the end")),
    h(
      "div.log",
      { ready: act.follower.open, onscroll: act.follower.scroll, tabindex: "0", role: "log", "aria-label": "guest output" },
      (lines.at(-1) ? lines : lines.slice(0, -1)).map((line, index) => h("p", { key: first + index }, clean(withoutEscapes(line)) || " ")),
    ),
    log.isConsole &&
      h("input.console", {
        onkeydown: (event) => act.type(vm.vm_id, event),
        placeholder: "Press Enter to open a shell; Enter then sends each line",
        "aria-label": "console input",
        autocomplete: "off",
        spellcheck: "false",
      }),
  );
}

function usePanel({ now, note, percents }) {
  if (!now) return panel("Usage", "", nothing(note || "Waiting for the guest…"));
  return panel(
    "Usage",
    now.load.length ? `load ${now.load.map((load) => load.toFixed(2)).join(" ")}` : "",
    facts([
      ["CPU", h("span", null, curve(percents, now.processors * 100), ` ${Math.round(now.percent ?? 0)} % of ${now.processors}`)],
      ["Memory", now.memory ? gauge(now.memory.used, now.memory.all, size) : "–"],
      ["Disk", now.disk ? gauge(now.disk.used, now.disk.all, size) : "–"],
    ]),
  );
}

/** What the VM's node has measured, which is also known while the guest is stopped or sleeps. */
function hostUsePanel({ use, warnings = [] }) {
  if (!use) return null;
  return panel(
    "On its node",
    "",
    facts([
      ["Process", use.memory_bytes && `${use.cpu_percent} % CPU, ${size(use.memory_bytes)} memory`],
      ...use.disks.map((disk) => [
        disk.name === "root" ? "Root disk" : `Volume ${disk.name}`,
        gauge(disk.used_bytes, disk.used_bytes + disk.free_bytes, size),
      ]),
    ]),
    warnings.map((warning) => h("p.bad", null, `${warning.text}: `, h("code", null, warning.hint))),
  );
}

function processPanel({ now }) {
  if (!now?.processes.length) return null;
  const rows = now.processes.slice(0, PROCESS_ROWS_MAX);
  return panel(
    "Processes",
    `${now.processes.length}`,
    h("table", null, [
      h("thead", null, h("tr", null, ["Process", "PID", "CPU", "Memory"].map((name) => h("th", null, name)))),
      h("tbody", null, [
        rows.map((row) =>
          h("tr", { key: row.pid }, [
            h("td.name.mono", null, row.name),
            h("td.figure", null, row.pid),
            h("td.figure", null, `${row.percent.toFixed(1)} %`),
            h("td.figure", null, size(row.kib * 1024)),
          ]),
        ),
      ]),
    ]),
  );
}

function factPanel(vm, nowMs) {
  const { spec, status } = vm;
  const copy = copyOf(vm, nowMs);
  const source = spec.copies?.count ? "from its newest copy" : vm.copies?.point_count ? "from its newest backup" : "with empty disks";
  return panel(
    "VM",
    "",
    facts([
      ["Id", h("span.mono", null, vm.vm_id)],
      ["App", spec.app && `${spec.app.app}, service ${spec.app.service}`],
      ["Image", `${spec.image_name} (${shortId(spec.image)})`],
      ["Size", `${cpusOf(spec)} vCPU, ${memoryOf(spec)} memory, ${spec.is_root_growing ? "growing" : `${spec.disk_gib} GiB`} disk`],
      ["Ports", portsOf(vm).map((text) => h("span.mono.line", null, text))],
      ["Mesh address", vm.mesh_address && h("span.mono", null, vm.mesh_address)],
      ["Mesh IPv4", vm.mesh_ipv4 && h("span.mono", null, vm.mesh_ipv4)],
      ["Placement reason", vm.placement?.why],
      ["In this phase since", dateTime(status.since_ms)],
      ["Booted in", status.boot_ms && `${(status.boot_ms / 1000).toFixed(1)} s`],
      ["Failover", spec.failover_s ? `after ${duration(spec.failover_s)}, ${source}` : "off"],
      ["Sleep", spec.sleep_after_s && `after ${duration(spec.sleep_after_s)} without traffic`],
      ["Copies", spec.copies && (spec.copies.count ? `${spec.copies.count}, every ${duration(spec.copies.every_s)}` : "off")],
      ["Newest copy", copy && [pill(copy.tone, copy.text), [vm.copies.cause, vm.copies.fix].filter(Boolean).map((text) => h("span.line", null, text))]],
      ["Owner", h("span.mono", null, shortId(vm.owner))],
      ["Created", dateTime(vm.created_ms)],
      ["Description", vm.descriptions.map((text) => h("span.line", null, text))],
    ]),
  );
}

/** The dashboard shows commands instead of buttons: intents need the account key, which the browser never has. */
function commandPanel(vm) {
  // The command is pasted into a shell, so use the id unless the name is a plain DNS label.
  const name = /^[a-z0-9-]{1,63}$/u.test(vm.spec.name) ? vm.spec.name : vm.vm_id;
  const verb = vm.spec.desired === "running" ? "restart" : "start";
  return panel(
    "Commands",
    "run in a terminal",
    h("ul.commands", null, [
      ["console", "exec -it", verb, "stop"].map((word) => h("li", null, h("code", null, `formation vm ${word} ${name}`))),
    ]),
  );
}
