// Formats binary values as a hex dump.
import { formatCount } from "./format.js";

const BYTES_MAX = 4096;

export function hexDump(value) {
  const lines = [];
  for (let offset = 0; offset < Math.min(value.length, BYTES_MAX); offset += 16) {
    const row = [...value.slice(offset, offset + 16)];
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${hex.padEnd(47)}  ${text}`);
  }
  if (value.length > BYTES_MAX) lines.push(`… ${formatCount(value.length - BYTES_MAX)} more bytes`);
  return lines.join("\n");
}
