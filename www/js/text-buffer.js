// A text that is edited in a textarea. A textarea knows only "\n" as line end, so this class restores the original line
// ends of all parts that were not edited.

const MARK = "\uFEFF";
const PAST_MAX = 200;

export class TextValue {
  constructor(text) {
    this.mark = text.startsWith(MARK) ? MARK : "";
    const body = text.slice(this.mark.length);
    this.ends = body.match(/\r\n|\r|\n/g) ?? [];
    this.shown = body.replace(/\r\n?/g, "\n");
    this.usual = this.kinds()[0] ?? "\n";
    this.isMixed = this.kinds().length > 1;
    this.past = new Map([[this.shown, this.ends]]);
  }

  /** The kinds of line ends that occur, the most frequent first. */
  kinds() {
    const numbers = new Map();
    for (const end of this.ends) numbers.set(end, (numbers.get(end) ?? 0) + 1);
    return [...numbers].sort(([, one], [, other]) => other - one).map(([end]) => end);
  }

  /**
   * Takes over one edit. `shown` is the textarea's text after it. `caret` is the position of the caret, which is behind
   * the inserted text, except after an undo.
   */
  edit(shown, caret, isUndo = false) {
    const old = this.shown;
    this.shown = shown;
    if (isUndo && this.past.has(shown)) {
      this.ends = this.past.get(shown);
      return;
    }
    let tail = shown.length - caret;
    if (!old.endsWith(shown.slice(caret))) tail = 0;
    const room = Math.min(old.length, shown.length) - tail;
    let head = 0;
    while (head < room && old[head] === shown[head]) head += 1;
    while (tail < Math.min(old.length, shown.length) - head && old.at(-1 - tail) === shown.at(-1 - tail)) tail += 1;
    const first = lines(old, 0, head);
    const gone = this.ends.slice(first, first + lines(old, head, old.length - tail));
    const added = lines(shown, head, shown.length - tail);
    const usual = gone.at(-1) ?? this.ends[first - 1] ?? this.ends[first] ?? this.usual;
    const made = Array.from({ length: added }, (_, place) => gone[place] ?? usual);
    this.ends = [...this.ends.slice(0, first), ...made, ...this.ends.slice(first + gone.length)];
    if (this.isMixed && this.past.size < PAST_MAX) this.past.set(shown, this.ends);
  }

  /** The whole text with its original line ends and byte-order mark. */
  get text() {
    let place = 0;
    return this.mark + this.shown.replace(/\n/g, () => this.ends[place++]);
  }

  /** The encoding and the line ends, which the textarea does not show, in words. */
  get form() {
    const names = { "\r\n": "CRLF", "\n": "LF", "\r": "CR" };
    const kinds = this.kinds().map((end) => names[end]);
    const parts = [kinds.length > 1 ? `mixed line ends (${kinds.join(", ")})` : kinds.length && kinds[0] !== "LF" ? `${kinds[0]} line ends` : "", this.mark ? "byte-order mark" : ""];
    return ["UTF-8", ...parts.filter(Boolean)].join(", ");
  }
}

/** The number of line ends in a part of a text. */
function lines(text, from, to) {
  let number = 0;
  for (let at = text.indexOf("\n", from); at >= 0 && at < to; at = text.indexOf("\n", at + 1)) number += 1;
  return number;
}
