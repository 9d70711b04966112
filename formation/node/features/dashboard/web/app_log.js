// The lines of an app's log that its page keeps and shows. Each service has its own share, so a loud one hides no other. Pure.

import { h } from "./dom.js";
import { clock, count, dateTime } from "./text.js";

// Of each service. The node sends as many past lines.
export const KEPT_COUNT_MAX = 1000;
// A phone lays out this many lines without a noticeable delay.
export const SHOWN_COUNT_MAX = 1000;
const SHARE_COUNT_MIN = 50;

export function emptyLog() {
  return { lines: [], isCurrent: false, error: null };
}

/** Return the last lines of each service, in their order. */
export function lastOfEach(lines, lineCount) {
  const counts = new Map();
  const isRecent = ({ service }) => counts.set(service, (counts.get(service) ?? 0) + 1).get(service) <= lineCount;
  return lines.slice().reverse().filter(isRecent).reverse();
}

export function shownLines(lines, service) {
  const chosen = service ? lines.filter((line) => line.service === service) : lines;
  const serviceCount = new Set(chosen.map((line) => line.service)).size;
  return lastOfEach(chosen, Math.max(SHARE_COUNT_MIN, Math.floor(SHOWN_COUNT_MAX / serviceCount)));
}

export function logLines({ follower, search, service, shownLog: log }, nowMs) {
  const lines = follower.shown(shownLines(log.lines, service));
  const today = dateTime(nowMs).slice(0, 10);
  const time = (ms) => (dateTime(ms).startsWith(today) ? clock(ms) : dateTime(ms));
  const row = (line) =>
    h("p", { key: line.key, class: line.is_notice ? "aside" : "" }, h("span.aside", null, `${time(line.time_ms)} ${line.service} `), line.text);
  const empty = !search ? "No line has arrived yet." : log.isCurrent ? "No line matches." : "Searching…";
  const found = log.lines.filter((line) => !line.is_notice && (!service || line.service === service));
  const isComplete = lastOfEach(found, KEPT_COUNT_MAX - 1).length === found.length && lines.length >= found.length;
  return [
    h("div.log", { key: "lines", tabindex: 0, "aria-label": "Log lines", ready: follower.open, onscroll: follower.scroll }, [
      lines.length ? lines.map(row) : h("p.aside", null, empty),
    ]),
    search && log.isCurrent && h("small", { key: "count" }, isComplete ? `${count(found.length, "line")} in all that is kept` : "Only the newest matches are shown."),
  ];
}
