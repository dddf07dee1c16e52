// Text buffer behind a textarea. A textarea normalizes line endings to "\n", so this class restores the original line
// endings of all unedited text.

const BOM = "\uFEFF";
const UNDO_HISTORY_MAX = 200;

export class TextBuffer {
  constructor(text) {
    this.bom = text.startsWith(BOM) ? BOM : "";
    const body = text.slice(this.bom.length);
    this.endings = body.match(/\r\n|\r|\n/g) ?? [];
    this.normalized = body.replace(/\r\n?/g, "\n");
    this.defaultEnding = this.endingStyles()[0] ?? "\n";
    this.isMixed = this.endingStyles().length > 1;
    this.undoHistory = new Map([[this.normalized, this.endings]]);
  }

  /** Returns the distinct line endings, most frequent first. */
  endingStyles() {
    const counts = new Map();
    for (const ending of this.endings) counts.set(ending, (counts.get(ending) ?? 0) + 1);
    return [...counts].sort(([, a], [, b]) => b - a).map(([ending]) => ending);
  }

  /**
   * Applies one edit. `normalized` is the textarea's new text. `caret` is the caret position, which follows the
   * inserted text except after an undo.
   */
  applyEdit(normalized, caret, isUndo = false) {
    const previous = this.normalized;
    this.normalized = normalized;
    if (isUndo && this.undoHistory.has(normalized)) {
      this.endings = this.undoHistory.get(normalized);
      return;
    }
    let suffixLength = normalized.length - caret;
    if (!previous.endsWith(normalized.slice(caret))) suffixLength = 0;
    const prefixMax = Math.min(previous.length, normalized.length) - suffixLength;
    let prefixLength = 0;
    while (prefixLength < prefixMax && previous[prefixLength] === normalized[prefixLength]) prefixLength += 1;
    while (suffixLength < Math.min(previous.length, normalized.length) - prefixLength && previous.at(-1 - suffixLength) === normalized.at(-1 - suffixLength)) {
      suffixLength += 1;
    }
    const firstLine = countNewlines(previous, 0, prefixLength);
    const removed = this.endings.slice(firstLine, firstLine + countNewlines(previous, prefixLength, previous.length - suffixLength));
    const addedCount = countNewlines(normalized, prefixLength, normalized.length - suffixLength);
    const fallback = removed.at(-1) ?? this.endings[firstLine - 1] ?? this.endings[firstLine] ?? this.defaultEnding;
    const inserted = Array.from({ length: addedCount }, (_, index) => removed[index] ?? fallback);
    this.endings = [...this.endings.slice(0, firstLine), ...inserted, ...this.endings.slice(firstLine + removed.length)];
    if (this.isMixed && this.undoHistory.size < UNDO_HISTORY_MAX) this.undoHistory.set(normalized, this.endings);
  }

  /** The full text with its original line endings and byte order mark. */
  get text() {
    let index = 0;
    return this.bom + this.normalized.replace(/\n/g, () => this.endings[index++]);
  }

  /** Description of the encoding and line endings, which the textarea does not show. */
  get formatLabel() {
    const names = { "\r\n": "CRLF", "\n": "LF", "\r": "CR" };
    const styles = this.endingStyles().map((ending) => names[ending]);
    const parts = [
      styles.length > 1 ? `mixed line endings (${styles.join(", ")})` : styles.length && styles[0] !== "LF" ? `${styles[0]} line endings` : "",
      this.bom ? "byte order mark" : "",
    ];
    return ["UTF-8", ...parts.filter(Boolean)].join(", ");
  }
}

/** Counts the newlines in text[from:to]. */
function countNewlines(text, from, to) {
  let count = 0;
  for (let at = text.indexOf("\n", from); at >= 0 && at < to; at = text.indexOf("\n", at + 1)) count += 1;
  return count;
}
