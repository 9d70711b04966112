// Tests of the page's pure functions: `node --test tests/web`.

import assert from "node:assert/strict";
import { test } from "node:test";

const web = "../../formation/node/features/dashboard/web";
const { clean, cut, duration, number, size, withoutEscapes } = await import(`${web}/text.js`);
const { committee, committeeText, copyOf, emptyModel, listedEvents, passes, phaseOf, rates, withEvents, withLog } = await import(`${web}/model.js`);
const { EventReader } = await import(`${web}/wire.js`);
const { SampleReader, parseSample, useBetween } = await import(`${web}/use.js`);
const { runsOf } = await import(`${web}/graph.js`);
const { withCommands } = await import(`${web}/home.js`);
const { shownLines } = await import(`${web}/app_log.js`);
const { isWebUrl } = await import(`${web}/dom.js`);
const { arrange } = await import(`${web}/topology.js`);

const bytes = (text) => new TextEncoder().encode(text);

test("durations, sizes and numbers are formatted for reading", () => {
  assert.deepEqual([0, 59.4, 125, 7200, 90_000].map(duration), ["0s", "59s", "2m 5s", "2h", "1d 1h"]);
  assert.deepEqual([0, 1023, 1536, 5 * 2 ** 30].map(size), ["0 B", "1023 B", "1.5 KiB", "5.0 GiB"]);
  assert.deepEqual([999, 1_234_567].map(number), ["999", "1\u202f234\u202f567"]);
  assert.deepEqual([null, undefined, NaN].map(duration), ["–", "–", "–"]);
});

test("only a running VM is shown as sleeping", () => {
  const vms = [["running", true], ["running", false], ["running", undefined], ["unknown", true]];
  const phases = vms.map(([phase, is_asleep]) => phaseOf({ phase, status: { is_asleep } }));
  assert.deepEqual(phases, ["sleeping", "running", "running", "unknown"]);
});

test("control characters and escapes are removed from text", () => {
  assert.equal(clean("we\u202eb\u200b\u0007"), "web");
  assert.equal(withoutEscapes("\u001b[1;31mred\u001b[0m \u001b]0;title\u0007end"), "red end");
  assert.equal(cut("𝒶".repeat(9), 4), "𝒶𝒶𝒶…");
});

test("events are parsed however the stream is split", () => {
  const stream = ': open\nid: f-1\n\nid: f-2\nevent: vm.ready\ndata: {"op":"ä"}\n\nevent: x\ndata: {\n\n';
  const data = bytes(stream);
  for (let at = 0; at <= data.length; at += 1) {
    const reader = new EventReader();
    const events = [...reader.feed(data.subarray(0, at)), ...reader.feed(data.subarray(at))];
    assert.deepEqual(events, [{ kind: "vm.ready", cursor: "f-2", data: { op: "ä" } }]);
    assert.equal(reader.cursor, "f-2");
  }
});

test("an operation is one row at its highest level, newest first", () => {
  const told = (op, level, at_ms) => ({ op, level, at_ms, position: at_ms });
  let events = withEvents([], [told("a", "observed", 1), told("b", "final", 2), told("a", "certified", 1)]);
  events = withEvents(events, [told("b", "observed", 2), told("c", "observed", 0)]);
  assert.deepEqual(events.map(({ op, level }) => `${op} ${level}`), ["b final", "a certified", "c observed"]);
});

const event = (op, verb, at_ms, more = {}) => ({ op, verb, at_ms, position: at_ms, level: "final", node_id: "n1", ...more });

test("lease renewals are hidden unless the filter asks for them", () => {
  const events = [event("a", "claim.renewed", 3), event("b", "claim.renewed", 2, { void: "expired" }), event("c", "vm.ready", 1)];
  const listed = (filter) => listedEvents({ ...emptyModel(), filter }, events).map(({ op }) => op).join("");
  assert.deepEqual(["", "n1", "!ready", "!renew"].map(listed), ["bc", "bc", "b", "c"]);
  assert.deepEqual(["Renew", "claim.renewed"].map(listed), ["ab", "ab"]);
});

test("lease renewals do not push other events out", () => {
  const renewals = Array.from({ length: 1000 }, (_, index) => event(`r${index}`, "claim.renewed", index + 2));
  const events = withEvents(withEvents([], [event("a", "vm.ready", 1)]), renewals);
  assert.deepEqual([events.length, events[0].op, events.at(-1).op], [101, "r999", "a"]);
});

test("the committee text says how many more voters may fail", () => {
  const voter = (name, online) => ({ name, node_id: name, online, last_ack_age_s: 0 });
  const voters = ["a", "b", "c", "d"].map((name, index) => voter(name, index < 3));
  const status = { network: { quorum_size: 3 }, state: { voters, has_quorum: true } };
  const lanes = [{ node_id: "a", condition: "open", lag_count: 7 }, { node_id: "a", condition: "left", lag_count: 99 }];
  const now = committee({ status, lanes });
  assert.equal(now.voters[0].lag, 7);
  assert.equal(committeeText(now), "3 of 4 voters are online, 3 are needed: one more failure loses the quorum");
  assert.match(committeeText({ ...now, hasQuorum: false }), /writes are blocked$/u);
});

test("a log continues its last line, and has a size limit", () => {
  const text = ["one\r\ntw", "o\nthree"].reduce(withLog, { first: 0, lines: [] });
  assert.deepEqual(text, { first: 0, lines: ["one", "two", "three"] });
  const long = withLog(text, "\nx".repeat(3000));
  assert.deepEqual([long.first, long.lines.length], [1003, 2000]);
});

test("a filter matches, and can be negated", () => {
  assert.deepEqual([passes("", "web"), passes("WE", "a web"), passes("!web", "a web"), passes("!", "web")], [true, true, false, true]);
  assert.deepEqual(rates([{ ms: 0, n: 5 }, { ms: 2000, n: 9 }, { ms: 2000, n: 9 }], "n"), [2, 0]);
});

test("guest usage is computed from two samples in fragmented frames", () => {
  const frame = (kind, text) => [kind, 0, text.length >> 8, text.length & 255, ...bytes(text), 10];
  const sample = (busy, ticks) =>
    `load 0.5 0.2 0.1\ncpu ${busy} ${busy * 2} 2\nmemory 1000 400\ndisk 10 x\nprocess 7 0 S ${ticks} 50 a b\nprocess 8 0 S 1 0 kworker\nend\n`;
  const stream = Uint8Array.from([...frame(6, sample(100, 10)), ...frame(11, "1234"), ...frame(6, sample(200, 60))]);
  const reader = new SampleReader();
  const samples = [...stream].flatMap((byte) => reader.feed(Uint8Array.of(byte)));
  assert.equal(samples.length, 2);
  const use = useBetween(...samples);
  assert.deepEqual([use.percent, use.processors, use.disk], [100, 2, null]);
  assert.deepEqual(use.memory, { used: 600 * 1024, all: 1000 * 1024 });
  assert.deepEqual(use.processes.map(({ name, percent }) => [name, percent]), [["a b", 50]]);
  assert.deepEqual(parseSample("cpu 1 2\nprocess x\nnonsense\n").cpu, null);
});

test("nodes in the diagram do not overlap, and all are within its bounds", () => {
  for (const width of [320, 480, 700, 900, 1100])
    for (let count = 1; count <= 30; count += 1) {
      const { places, cardWidth, height } = arrange(count, width, 100);
      places.forEach(({ x, y }, index) => {
        assert.ok(x - cardWidth / 2 >= -0.01 && x + cardWidth / 2 <= width + 0.01, `${count} at ${width}`);
        assert.ok(y >= 50 && y + 50 <= height, `${count} at ${width}`);
        for (const other of places.slice(index + 1))
          assert.ok(Math.abs(other.x - x) >= cardWidth || Math.abs(other.y - y) >= 100, `${count} at ${width}`);
      });
    }
});

test("a copy is described by its age, holders and progress", () => {
  const copies = { state: "late", holders: ["n2", "n3"], taken_ms: 1000, activity: "sending", done_bytes: 1, total_bytes: 4 };
  assert.deepEqual(copyOf({ copies }, 301_000), { tone: "bad", text: "late: 5m old, on n2, n3; sending 25 %" });
  assert.deepEqual(copyOf({ copies: { state: "alone", holders: [] } }, 0), { tone: "busy", text: "no copy" });
  assert.deepEqual([copyOf({}, 0), copyOf({ copies: { state: "off", holders: [] } }, 0)], [null, null]);
});

test("a graph has a gap where a value is missing, but not where it is zero", () => {
  assert.deepEqual(runsOf([10, 0, null, null, 5], 10), [[[0, 0], [25, 100]], [[100, 50]]]);
  assert.deepEqual(runsOf([null, null], 10), []);
});

test("only http and https URLs become links", () => {
  const urls = ["http://a:80/", "https://[::1]/", "tcp://a:5432", "javascript:alert(1)//http://a", " http://a", "http://a\u202eb"];
  assert.deepEqual(urls.map(isWebUrl), [true, true, false, false, false, false]);
});

test("the commands in a hint are marked", () => {
  const commands = (hint) => withCommands(hint).flatMap((part) => part.children ?? []);
  assert.deepEqual(commands("see formation vm show a; formation logs a"), ["formation vm show a", "formation logs a"]);
  assert.deepEqual(commands("for information run formation doctor on b"), ["formation doctor"]);
});

test("a loud service hides no other", () => {
  const lines = [{ service: "db", text: "FATAL" }, ...Array.from({ length: 9000 }, (_, text) => ({ service: "web", text }))];
  const shown = shownLines(lines, "");
  assert.deepEqual([shown[0].text, shown.at(-1).text, shown.length], ["FATAL", 8999, 501]);
  assert.deepEqual(shownLines(lines, "db"), [lines[0]]);
});

test("text keeps its tabs and lines, and no part of a terminal sequence", () => {
  assert.equal(clean("INFO\tready\n\tat Main"), "INFO\tready\n\tat Main");
  assert.equal(withoutEscapes("\u001b[?1h\u001b=a\u001b(B\u001b[mb\u001b7c\u001b8\u001bP+q544e\u001b\\d"), "abcd");
});
