// One entry of a stick table as a row: the server that it sticks to, and its counters.
import { enable } from "./permissions.js";
import { h, setClass, setText } from "./dom.js";
import { bytes, compact, duration } from "./format.js";

const LONG = 24;
/** The columns with the server that an entry sticks to. */
const SERVER = ["server_key", "server_id"];
const LETTERS = { "\t": "t", "\n": "n", "\r": "r" };

/**
 * A key with escapes, as the command line shows it. So unprintable characters are visible, and the key can be typed
 * again.
 */
const visible = (key) =>
  key.replace(/[\p{C}\p{Z}]/gu, (character) => {
    if (character === " ") return character;
    const code = character.codePointAt(0);
    const [sign, digits] = code < 0x100 ? ["x", 2] : code < 0x10000 ? ["u", 4] : ["U", 8];
    return `\\${LETTERS[character] ?? sign + code.toString(16).padStart(digits, "0")}`;
  });

export const stickKey = (entry) => JSON.stringify([entry.table, entry.key, entry.source ?? null]);

const serverOf = ({ values }) => values.server_key || (values.server_id ? `#${values.server_id}` : "–");
const ownerOf = ({ source, sources }) => (sources ? `${sources.length} added up` : source || "all");

/** Formats a number, a rate, or a list of them. */
function figure(name, value) {
  const number = name.startsWith("bytes_") ? bytes : compact;
  if (Array.isArray(value)) return value.map((item) => figure(name, item)).join(" ");
  if (typeof value !== "object") return typeof value === "number" ? number(value) : String(value);
  return `${number(value.per_period)} in ${duration(value.period_ms).replace(/ 0 (s|min)$/, "")}`;
}

const isNothing = (value) => (Array.isArray(value) ? value.every(isNothing) : typeof value === "object" ? !value.per_period : !value);

/** The counters that are not 0, as [name, text]. */
function counted({ values, data, problem }) {
  if (problem) return [["cannot be read", data]];
  const there = Object.entries(values).filter(([name, value]) => !SERVER.includes(name) && !isNothing(value));
  return there.map(([name, value]) => [name, figure(name, value)]);
}

/** Creates {root, update} for an entry. `clear(entry)` asks the user whether to clear it. */
export function makeRow(first, clear) {
  let entry = first;
  const cell = (label, name, ...content) => h("td", { class: name, "data-label": label }, ...content);
  const server = h("span");
  const figures = cell("Counted", "counted");
  const owner = cell("Load balancer", "clip");
  const left = cell("Ends in", "num");
  const button = h("button", { type: "button", class: "quiet", "aria-label": `Clear ${entry.key} of ${entry.table}`, onclick: () => clear(entry) }, "Clear …");
  const root = h(
    "tr",
    {},
    cell("Key", entry.key.length > LONG ? "key mono long first" : "key mono first", visible(entry.key) || "(empty)"),
    cell("Sticks to", "first", server),
    figures,
    cell("Table", "clip", entry.table),
    owner,
    left,
    cell("", "end", button),
  );
  let shown = "";
  const update = (now) => {
    entry = now;
    enable(button, true, "write_sticks");
    const target = serverOf(now);
    setText(server, target);
    setClass(server, target === "–" ? "faint" : "sticks-to");
    const pairs = counted(now);
    if (JSON.stringify(pairs) !== shown) {
      shown = JSON.stringify(pairs);
      figures.replaceChildren(...(pairs.length ? pairs.map(([name, value]) => h("span", {}, h("small", { class: "faint" }, name), " ", value)) : ["–"]));
    }
    setText(owner, ownerOf(now));
    setText(left, now.left_ms === null ? "never" : duration(now.left_ms));
  };
  return { root, update };
}
