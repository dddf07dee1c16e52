// Table row for one stick table entry: its server and its counters.
import { h, setClass, setText } from "./dom.js";
import { formatBytes, formatCompact, formatDuration } from "./format.js";
import { setEnabled } from "./permissions.js";

const LONG_TEXT_LENGTH = 24;
/** Data types that identify the entry's server. */
const SERVER_FIELDS = ["server_key", "server_id"];
const SHORT_ESCAPES = { "\t": "t", "\n": "n", "\r": "r" };

/** Escapes a key as the CLI does, so that unprintable characters are visible and the key can be typed into a search. */
const escapeKey = (key) =>
  key.replace(/[\p{C}\p{Z}]/gu, (character) => {
    if (character === " ") return character;
    const code = character.codePointAt(0);
    const [prefix, digits] = code < 0x100 ? ["x", 2] : code < 0x10000 ? ["u", 4] : ["U", 8];
    return `\\${SHORT_ESCAPES[character] ?? prefix + code.toString(16).padStart(digits, "0")}`;
  });

export const stickKey = (entry) => JSON.stringify([entry.table, entry.key, entry.source ?? null]);

const serverLabel = ({ values }) => values.server_key || (values.server_id ? `#${values.server_id}` : "–");
const sourceLabel = ({ source, sources }) => (sources ? `sum of ${sources.length}` : source || "all");

/** Formats a counter, a rate, or an array of them. */
function formatCounter(name, value) {
  const format = name.startsWith("bytes_") ? formatBytes : formatCompact;
  if (Array.isArray(value)) return value.map((item) => formatCounter(name, item)).join(" ");
  if (typeof value !== "object") return typeof value === "number" ? format(value) : String(value);
  return `${format(value.per_period)} in ${formatDuration(value.period_ms).replace(/ 0 (s|min)$/, "")}`;
}

const isZero = (value) => (Array.isArray(value) ? value.every(isZero) : typeof value === "object" ? !value.per_period : !value);

/** Returns the nonzero counters as [name, text] pairs. */
function nonzeroCounters({ values, data, problem }) {
  if (problem) return [["undecodable", data]];
  const nonzero = Object.entries(values).filter(([name, value]) => !SERVER_FIELDS.includes(name) && !isZero(value));
  return nonzero.map(([name, value]) => [name, formatCounter(name, value)]);
}

/** Returns {root, update} for an entry. `onClear(entry)` is called when the user clicks Clear. */
export function createRow(initial, onClear) {
  let entry = initial;
  const cell = (label, className, ...content) => h("td", { class: className, "data-label": label }, ...content);
  const server = h("span");
  const counters = cell("Counters", "counters");
  const sourceCell = cell("Load balancer", "clip");
  const expiry = cell("Expires in", "num");
  const button = h(
    "button",
    { type: "button", class: "quiet", "aria-label": `Clear ${entry.key} from ${entry.table}`, onclick: () => onClear(entry) },
    "Clear…",
  );
  const root = h(
    "tr",
    {},
    cell("Key", entry.key.length > LONG_TEXT_LENGTH ? "key mono long first" : "key mono first", escapeKey(entry.key) || "(empty)"),
    cell("Server", "first", server),
    counters,
    cell("Table", "clip", entry.table),
    sourceCell,
    expiry,
    cell("", "end", button),
  );
  let rendered = "";
  const update = (latest) => {
    entry = latest;
    setEnabled(button, true, "write_sticks");
    const target = serverLabel(latest);
    setText(server, target);
    setClass(server, target === "–" ? "muted" : "stick-server");
    const pairs = nonzeroCounters(latest);
    if (JSON.stringify(pairs) !== rendered) {
      rendered = JSON.stringify(pairs);
      counters.replaceChildren(...(pairs.length ? pairs.map(([name, value]) => h("span", {}, h("small", { class: "muted" }, name), " ", value)) : ["–"]));
    }
    setText(sourceCell, sourceLabel(latest));
    setText(expiry, latest.left_ms === null ? "never" : formatDuration(latest.left_ms));
  };
  return { root, update };
}
