// Graphs of CPU, memory and disk use. Pure.

import { h } from "./dom.js";
import { size } from "./text.js";

const percent = (value) => `${value} %`;

/** The three graphs of a series. Each scale starts at zero, and has a least height so that idle noise stays flat. */
export function graphs({ step_s, cpu_percent, memory_bytes, disk_bytes }) {
  const minutes = Math.round((cpu_percent.length * step_s) / 60);
  return h("div.graphs", null, [
    graph("CPU", cpu_percent, 25, percent, minutes),
    graph("Memory", memory_bytes, 2 ** 26, size, minutes),
    graph("Disk", disk_bytes, 2 ** 20, size, minutes),
  ]);
}

function graph(title, values, least, shown, minutes) {
  const peak = Math.max(0, ...values);
  const top = least * 2 ** Math.max(0, Math.ceil(Math.log2(peak / least)));
  const runs = runsOf(values, top);
  const label = `${title} in the last ${minutes} minutes: ${runs.length ? `at most ${shown(peak)}` : "no data"}`;
  return h("figure", null, [
    h("figcaption", null, h("small", null, title), h("b", null, values.at(-1) === null ? "no data" : shown(values.at(-1)))),
    h("small.scale", null, shown(top)),
    h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label }, [
      h("title", null, label),
      h("path.area", { d: runs.map((run) => `M${run[0][0]},100L${run.join(" ")}V100Z`).join("") }),
      h("path.trace", { d: runs.map((run) => `M${run.join(" ")}h0`).join("") }),
    ]),
    h("small.axis", null, h("span", null, `−${minutes} min`), h("span", null, "now")),
  ]);
}

/** The points between the gaps, as lists of `[x, y]` from 0 to 100. */
export function runsOf(values, top) {
  const runs = [];
  values.forEach((value, at) => {
    if (value === null) return;
    if (!at || values[at - 1] === null) runs.push([]);
    runs.at(-1).push([(100 * at) / (values.length - 1), 100 - (100 * value) / top].map((each) => Number(each.toFixed(1))));
  });
  return runs;
}
