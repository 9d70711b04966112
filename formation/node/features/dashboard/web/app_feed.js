// Streams the details, the backups and the log of the app that is currently shown, and holds the choices on its page.

import { KEPT_COUNT_MAX, emptyLog, lastOfEach } from "./app_log.js";
import { Follower } from "./follower.js";
import { batches } from "./wire.js";

const RETRY_MS = 4000;
// Each search starts a process on the node, so it waits for a pause in the typing.
const SEARCH_DELAY_MS = 500;

export class AppFeed {
  #name = "";
  #isOpen = false;
  #stop = new AbortController();
  #stopSearch = new AbortController();
  #paint;
  #lineCount = 0;
  #log;
  #found;

  constructor(paint) {
    this.#paint = paint;
    this.follower = new Follower(paint);
    this.#reset();
  }

  #reset() {
    Object.assign(this, { details: null, files: null, backups: null, error: null, search: "", service: "", at: "", folders: "missing" });
    this.#log = emptyLog();
    this.follower.isFollowing = true;
  }

  get shownLog() {
    return this.search ? this.#found : this.#log;
  }

  /** Follow an app, or none if `name` is empty. A hidden page keeps what it shows, but ends the node's workers. */
  show(name, isVisible) {
    const isOpen = name !== "" && isVisible;
    if (name === this.#name && isOpen === this.#isOpen) return;
    if (name !== this.#name) this.#reset();
    this.#name = name;
    this.#isOpen = isOpen;
    this.reopen();
    this.#startSearch();
  }

  /** Read everything again, as after an action. */
  reopen() {
    this.#stop.abort();
    this.#stop = new AbortController();
    if (this.#isOpen) this.#keep(`apps/${this.#name}`, this.#log, this.#stop.signal);
  }

  choose(changed) {
    Object.assign(this, changed);
    if ("search" in changed) {
      this.#found = emptyLog();
      this.#startSearch();
    }
    if ("search" in changed || "service" in changed) this.follower.follow();
    this.#paint();
  }

  #startSearch() {
    this.#stopSearch.abort();
    const { signal } = (this.#stopSearch = new AbortController());
    const path = `apps/${this.#name}/search?${new URLSearchParams({ text: this.search })}`;
    if (this.#isOpen && this.search) setTimeout(() => this.#keep(path, this.#found, signal), SEARCH_DELAY_MS);
  }

  async #keep(path, log, signal) {
    while (!signal.aborted) {
      try {
        for await (const messages of batches(path, signal)) {
          for (const message of messages) this.#take(message, log);
          log.lines = lastOfEach(log.lines, KEPT_COUNT_MAX);
          this.#paint();
          this.follower.grown();
        }
      } catch (error) {
        if (signal.aborted) return;
        (log === this.#log ? this : log).error = error;
      }
      this.#paint();
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }

  #take({ details, backups, log: news, line, error }, log) {
    if (error) this.error = error;
    if (details) Object.assign(this, details.error ? { error: details.error } : { details, error: null });
    // What the form starts with. An app that does not exist can have it too.
    if (details && "compose" in details) this.files = details.compose ? details : null;
    if (backups) this.backups = backups;
    if (news) Object.assign(log, news.error ? { error: news.error } : news.is_current ? { isCurrent: true } : emptyLog());
    if (line) log.lines.push({ ...line, key: (this.#lineCount += 1) });
  }
}
