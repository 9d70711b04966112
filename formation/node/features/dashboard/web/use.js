// Guest resource usage, parsed from the samples that the guest agent's `use` command prints in exec frames. Pure.
//
// Guest output is untrusted: malformed lines are skipped, and counts are limited.

const HEAD_SIZE = 4;
const DATA = 6;
const FAULT = 14;
const SAMPLE_LENGTH_MAX = 256 * 1024;
const PROCESS_COUNT_MAX = 1000;
const LINE = /^(load|cpu|memory|disk|process) (.*)$/u;

/** Extracts samples from frames: kind (1 byte), channel (1), size (2), payload, newline. */
export class SampleReader {
  #bytes = new Uint8Array();
  #text = "";
  #decoder = new TextDecoder();
  hasFailed = false;

  feed(bytes) {
    const joined = new Uint8Array(this.#bytes.length + bytes.length);
    joined.set(this.#bytes);
    joined.set(bytes, this.#bytes.length);
    const samples = [];
    let at = 0;
    while (joined.length - at >= HEAD_SIZE) {
      const length = (joined[at + 2] << 8) | joined[at + 3];
      if (joined.length - at < HEAD_SIZE + length + 1) break;
      const payload = joined.subarray(at + HEAD_SIZE, at + HEAD_SIZE + length);
      if (joined[at] === DATA) samples.push(...this.#take(payload));
      if (joined[at] === FAULT) this.hasFailed = true;
      at += HEAD_SIZE + length + 1;
    }
    this.#bytes = joined.slice(at);
    return samples;
  }

  #take(payload) {
    const blocks = (this.#text + this.#decoder.decode(payload, { stream: true })).slice(-SAMPLE_LENGTH_MAX).split("\nend\n");
    this.#text = blocks.pop();
    return blocks.map(parseSample);
  }
}

export function parseSample(text) {
  const sample = { load: [], cpu: null, memory: null, disk: null, processes: new Map() };
  for (const line of text.split("\n")) {
    const [, kind, rest] = LINE.exec(line) ?? [];
    if (kind === "load") sample.load = numbers(rest, 3) ?? [];
    else if (kind === "cpu") sample.cpu = numbers(rest, 3);
    else if (kind === "memory" || kind === "disk") sample[kind] = numbers(rest, 2);
    else if (kind === "process" && sample.processes.size < PROCESS_COUNT_MAX) {
      const [, pid, user, state, ticks, kib, name] = /^(\d{1,9}) (\d{1,10}) (\S) (\d{1,15}) (\d{1,15}) (.*)$/u.exec(rest) ?? [];
      if (pid) sample.processes.set(pid, { pid, user, state, ticks: Number(ticks), kib: Number(kib), name });
    }
  }
  return sample;
}

/** Usage between two samples. CPU is in percent of one processor. */
export function useBetween(before, after) {
  const ticks = before.cpu && after.cpu ? after.cpu[1] - before.cpu[1] : 0;
  const processors = after.cpu?.[2] || 1;
  const percent = (busy) => (ticks > 0 ? Math.min(1, Math.max(0, busy / ticks)) * processors * 100 : 0);
  const processes = [...after.processes.values()]
    // Skip kernel threads, which have no resident memory.
    .filter((process) => process.kib > 0)
    .map((process) => {
      const known = before.processes.get(process.pid);
      return { ...process, percent: known?.name === process.name ? percent(process.ticks - known.ticks) : 0 };
    })
    .sort((a, b) => b.percent - a.percent || b.kib - a.kib);
  return {
    processors,
    percent: before.cpu && after.cpu ? percent(after.cpu[0] - before.cpu[0]) : null,
    load: after.load,
    memory: part(after.memory),
    disk: part(after.disk),
    processes,
  };
}

function part(kib) {
  return kib && { used: Math.max(0, kib[0] - kib[1]) * 1024, all: kib[0] * 1024 };
}

function numbers(text, length) {
  const words = text.trim().split(/\s+/u);
  return words.length === length && words.every((word) => /^\d{1,18}(\.\d{1,4})?$/u.test(word)) ? words.map(Number) : null;
}
