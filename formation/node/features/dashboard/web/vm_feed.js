// Streams the log and resource usage of the VM that is currently shown.

import { Follower } from "./follower.js";
import { phaseOf, withLog } from "./model.js";
import { SampleReader, useBetween } from "./use.js";
import { dropConsoles, pieces, post, rights } from "./wire.js";

const TAIL_LINES = 500;
const RETRY_MS = 4000;
const PERCENT_COUNT_MAX = 60;
const RUNS = new Set(["running", "paused", "booting", "stopping"]);

function noteOf(error) {
  return [error.message, error.hint].filter(Boolean).join(" → ");
}

export class VmFeed {
  #id = "";
  #stop = new AbortController();
  #paint;

  constructor(paint) {
    this.#paint = paint;
    this.follower = new Follower(paint);
    this.#reset();
  }

  #reset() {
    this.log = { text: { first: 0, lines: [] }, note: "opening", isConsole: false };
    this.follower.isFollowing = true;
    this.use = { now: null, percents: [], note: "" };
  }

  /** Follow a VM, or stop following if `vm` is null. */
  show(vm) {
    // Reopen the streams when the VM moves, starts, stops, sleeps or wakes.
    const id = vm ? [vm.vm_id, vm.placement?.node_id, RUNS.has(phaseOf(vm))].join(" ") : "";
    if (id === this.#id) return;
    this.#stop.abort();
    this.#stop = new AbortController();
    this.#id = id;
    this.#reset();
    if (!vm) return;
    const { signal } = this.#stop;
    this.#keep("log", signal, () => this.#readLog(vm, signal));
    if (RUNS.has(phaseOf(vm))) this.#keep("use", signal, () => this.#readUse(vm.vm_id, signal));
    else this.use.note = phaseOf(vm) === "sleeping" ? "The VM is sleeping." : "The VM is not running.";
  }

  /** Reopen a stream whenever it ends, until another VM is shown or the session expires. */
  async #keep(what, signal, read) {
    while (!signal.aborted) {
      try {
        await read();
        if (!signal.aborted) this[what].note = "ended";
      } catch (error) {
        if (signal.aborted) return;
        this[what].note = noteOf(error);
        if (error.isSignedOut) return;
        // The console permit has expired: fall back to the log.
        if (error.status === 403 && this[what].isConsole) dropConsoles();
      }
      this.#paint();
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }

  async #readLog(vm, signal) {
    const id = vm.vm_id;
    // The console would wake a sleeping VM.
    this.log.isConsole = rights().consoles.includes(id) && RUNS.has(phaseOf(vm));
    const source = this.log.isConsole ? "console" : `logs?tail=${TAIL_LINES}&follow=1`;
    const decoder = new TextDecoder();
    let text = { first: 0, lines: [] };
    for await (const bytes of pieces(`v1/vms/${id}/${source}`, signal)) {
      text = withLog(text, decoder.decode(bytes, { stream: true }));
      Object.assign(this.log, { text, note: "" });
      this.#paint();
      this.follower.grown();
    }
  }

  async #readUse(id, signal) {
    const reader = new SampleReader();
    let before = null;
    for await (const bytes of pieces(`v1/vms/${id}/use`, signal)) {
      for (const sample of reader.feed(bytes)) {
        if (before) {
          const now = useBetween(before, sample);
          this.use = { now, percents: [...this.use.percents, now.percent ?? 0].slice(-PERCENT_COUNT_MAX), note: "" };
          this.#paint();
        }
        before = sample;
      }
      if (reader.hasFailed) throw new Error("the guest agent does not report usage");
    }
  }

  /** Enter sends the line; Ctrl-C on an empty line sends an interrupt. */
  type = async (id, event) => {
    // Disable the page's keyboard shortcuts in this input.
    event.stopPropagation();
    const line = event.target.value;
    const isInterrupt = event.ctrlKey && event.key === "c" && !line;
    if (event.isComposing || (event.key !== "Enter" && !isInterrupt)) return;
    event.target.value = "";
    try {
      await post(`v1/vms/${id}/console/input`, isInterrupt ? "\x03" : `${line}\n`);
    } catch (error) {
      event.target.value ||= line;
      this.log.note = noteOf(error);
    }
    this.follower.follow();
  };
}
