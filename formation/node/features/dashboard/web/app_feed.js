// Streams the details, the backups and the log of the app that is currently shown, and holds the choices on its page.

import { Follower } from "./follower.js";
import { batches } from "./wire.js";

const RETRY_MS = 4000;
// The search finds these.
const LINE_COUNT_MAX = 5000;

export class AppFeed {
  #name = "";
  #isOpen = false;
  #stop = new AbortController();
  #paint;
  #lineCount = 0;

  constructor(paint) {
    this.#paint = paint;
    this.follower = new Follower(paint);
    this.#reset();
  }

  #reset() {
    Object.assign(this, { details: null, backups: null, lines: [], error: null, logError: null, search: "", service: "", at: "" });
    this.follower.isFollowing = true;
  }

  /** Follow an app, or none if `name` is empty. A hidden page keeps what it shows, but ends the node's worker. */
  show(name, isVisible) {
    const isOpen = name !== "" && isVisible;
    if (name === this.#name && isOpen === this.#isOpen) return;
    if (name !== this.#name) this.#reset();
    this.#name = name;
    this.#isOpen = isOpen;
    this.reopen();
  }

  /** Read everything again, as after an action. */
  reopen() {
    this.#stop.abort();
    this.#stop = new AbortController();
    if (this.#isOpen) this.#keep(this.#stop.signal);
  }

  choose(changed) {
    Object.assign(this, changed);
    this.follower.follow();
  }

  async #keep(signal) {
    while (!signal.aborted) {
      try {
        for await (const messages of batches(`apps/${this.#name}`, signal)) {
          for (const message of messages) this.#take(message);
          this.lines = this.lines.slice(-LINE_COUNT_MAX);
          this.#paint();
          this.follower.grown();
        }
      } catch (error) {
        if (signal.aborted) return;
        this.error = error;
      }
      this.#paint();
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }

  #take({ details, backups, log, line, error }) {
    if (error) this.error = error;
    if (details) Object.assign(this, details.error ? { error: details.error } : { details, error: null });
    if (backups) this.backups = backups;
    if (log) Object.assign(this, log.error ? { logError: log.error } : { lines: [], logError: null });
    if (line) this.lines.push({ ...line, key: (this.#lineCount += 1) });
  }
}
