// Keeps a growing log scrolled to its end, until its reader scrolls up.

// A scroll position this close to the end counts as the end.
const END_PX = 24;

export class Follower {
  isFollowing = true;
  #paint;
  #element = null;
  #top = 0;
  #shown = null;

  constructor(paint) {
    this.#paint = paint;
  }

  /** Call this after new lines have been added to the model. They are in the page after the next frame. */
  grown() {
    requestAnimationFrame(() => requestAnimationFrame(() => this.isFollowing && this.#toEnd()));
  }

  /** Return what the log shows: `current`, or while its reader has scrolled up, what it showed then. */
  shown(current) {
    if (this.isFollowing || this.#shown === null) this.#shown = current;
    return this.#shown;
  }

  #toEnd() {
    if (this.#element) this.#element.scrollTop = this.#element.scrollHeight;
  }

  // Event handlers for the page's elements.

  open = (element) => {
    this.#element = element;
    this.grown();
  };

  scroll = () => {
    const { scrollTop, scrollHeight, clientHeight } = this.#element;
    const isAtEnd = scrollHeight - scrollTop - clientHeight < END_PX;
    // Only scrolling up stops following; resizing the window does not.
    const isFollowing = isAtEnd || (this.isFollowing && scrollTop >= this.#top);
    this.#top = scrollTop;
    if (isFollowing === this.isFollowing) return;
    this.isFollowing = isFollowing;
    this.#paint();
  };

  follow = () => {
    this.isFollowing = true;
    this.#paint();
    this.grown();
  };
}
