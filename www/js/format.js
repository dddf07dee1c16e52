// Formats numbers and times for display. Times always use the 24-hour clock, like `rocinante events`.
import { clusterNow } from "./clock.js";

const timeFormat = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
const minuteFormat = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
const dayFormat = new Intl.DateTimeFormat(undefined, { weekday: "short", day: "numeric", month: "short" });
const dateTimeFormat = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });

/** Returns the time zone of all displayed times, such as "UTC+01:00" or "UTC". */
export const timeZoneName = () =>
  new Intl.DateTimeFormat("en", { timeZoneName: "longOffset" }).formatToParts().find(({ type }) => type === "timeZoneName").value.replace("GMT", "UTC").replace(
    "+00:00",
    "",
  );

export const formatTime = (ms) => timeFormat.format(ms);
export const formatMinute = (ms) => minuteFormat.format(ms);

/** Formats the time of an event, including the date unless it is today. */
export function formatEventTime(ms, nowMs) {
  if (Number.isNaN(new Date(ms).getTime())) return "an unknown time"; // one balancer's record must not break a whole table
  return new Date(ms).toDateString() === new Date(nowMs).toDateString() ? timeFormat.format(ms) : `${dayFormat.format(ms)}, ${timeFormat.format(ms)}`;
}

/** Formats an age. Omits seconds after the first minute, because text that changes every second is hard to read. */
export function formatAge(ms) {
  if (ms < 60_000) return formatDuration(1000 * Math.max(1, Math.floor(ms / 1000)));
  return ms < 3_600_000 ? `${Math.floor(ms / 60_000)} min` : formatDuration(ms);
}

export const isAddress = (text) => /^\d+\.\d+\.\d+\.\d+$|^[\da-f]*:[\da-f]*:[\da-f:.]*$/i.test(text);

const integerFormat = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const compactFormat = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

export const formatCount = (number) => integerFormat.format(number);

const NAMES_MAX = 4;

/** Lists the first names, and counts the others. */
export const formatNames = (names) =>
  `${names.slice(0, NAMES_MAX).join(", ")}${names.length > NAMES_MAX ? ` and ${formatCount(names.length - NAMES_MAX)} more` : ""}`;

/** Counts equal words, as in "1 down, 3 up". */
export const formatTally = (words) => [...new Set(words)].map((word) => `${formatCount(words.filter((other) => other === word).length)} ${word}`).join(", ");

export function formatRate(number) {
  if (number === null || !Number.isFinite(number)) return "–";
  if (number >= 100_000) return compactFormat.format(number);
  return number > 0 && number < 10 ? number.toFixed(1) : integerFormat.format(number);
}

export const formatCompact = (number) => (number < 10_000 ? integerFormat.format(number) : compactFormat.format(number));

export function formatBytes(number) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  let value = number;
  while (value >= 1024 && unit < units.length - 1) {
    value /= 1024;
    unit += 1;
  }
  return `${unit && value < 100 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}

/** Formats a fraction (of a total, or of one CPU core) as a percentage. */
export function formatPercent(fraction) {
  const percent = 100 * fraction;
  return `${percent && percent < 10 ? percent.toFixed(1) : Math.round(percent)} %`;
}

export function formatDuration(ms) {
  const seconds = Math.round(ms / 1000);
  if (ms < 1000) return `${Math.max(0, Math.round(ms))} ms`;
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${seconds % 60} s`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${Math.floor(seconds / 86400)} d ${Math.floor((seconds % 86400) / 3600)} h`;
}

/** Formats a lag in a few characters. */
export function formatLag(ms) {
  if (ms < 10_000) return `${(ms / 1000).toFixed(1)} s`;
  const [unit, sizeMs] = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000]].find(([, unitMs]) => ms >= 2 * unitMs) ?? ["s", 1000];
  return `${Math.floor(ms / sizeMs)} ${unit}`;
}

export function formatAgo(ms) {
  if (ms < 0) return "never";
  return ms < 1500 ? "just now" : `${formatDuration(ms)} ago`;
}

/** Returns whether a deadline means "never". The API encodes integers too large for JavaScript as strings. */
export const isNever = (deadlineMs) => typeof deadlineMs === "string";

export function formatExpiry(deadlineMs, now = clusterNow()) {
  if (!deadlineMs) return "–";
  if (isNever(deadlineMs)) return "never";
  return deadlineMs <= now ? "expired" : formatDuration(deadlineMs - now);
}

/**
 * Formats a timestamp. Values near 0 mean unset: a flow without a timestamp has 0, and each takeover by another
 * datacenter adds 1 ms.
 */
export const formatDateTime = (ms) => (ms >= 86_400_000 ? dateTimeFormat.format(ms) : "–");

export function formatEndpoint({ address, port }) {
  return address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`;
}

export const stateName = (name) => name.toLowerCase().replaceAll("_", " ");

/** Maps a link state to a severity level. */
export const linkLevel = (state) => ({ live: "good", syncing: "warn", down: "bad", refused: "bad" })[state] ?? "idle";

/** Returns the display name of a role. */
export const roleName = (role) => ({ not_ready: "not ready", "": "unknown" })[role] ?? role;
