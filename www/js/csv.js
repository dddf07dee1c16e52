// Exports all pages of a list as a CSV file. The browser builds the file from the API responses.
import { h, toast } from "./dom.js";
import { formatCount } from "./format.js";

const ROWS_MAX = 100_000;
/**
 * Matches the positions where a spreadsheet could see the start of a formula. It may trim spaces, and it ignores our
 * quotes if it splits on semicolons or tabs, so a cell can also start after one of those or after a line break.
 */
const FORMULA_START = /^(?=[\t\r])|(?<=^|[;\t\r\n])(?=(?:[^\S\t\r\n]|")*[=+\-@])/g;

function escapeCell(value) {
  const text = typeof value === "string" ? value.replace(FORMULA_START, "'") : String(value ?? "");
  return /[",;\t\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

/**
 * Creates a button that downloads `<name>.csv`. `fetchPage(cursor)` returns {items, cursor}. `columns` maps each column
 * name to a function that extracts its value from an item. `sort(items)` returns the items in the order of the file.
 */
export function csvButton(name, columns, fetchPage, sort = (items) => items) {
  const download = async () => {
    button.disabled = true;
    const items = [];
    let cursor = "";
    try {
      do {
        const page = await fetchPage(cursor);
        ({ cursor } = page);
        items.push(...page.items);
      } while (cursor && items.length < ROWS_MAX);
      const rows = [Object.keys(columns), ...sort(items).map((item) => Object.values(columns).map((getValue) => getValue(item)))];
      const url = URL.createObjectURL(new Blob([rows.map((row) => `${row.map(escapeCell).join(",")}\r\n`).join("")], { type: "text/csv" }));
      h("a", { href: url, download: `${name}.csv` }).click();
      setTimeout(() => URL.revokeObjectURL(url), 60_000); // the download may still be in progress
      const rowCount = formatCount(items.length);
      toast(cursor ? `Exported only ${rowCount} rows. Narrow the filter to export the rest.` : `Rows exported: ${rowCount}.`);
    } catch (error) {
      toast(error.message, "bad");
    } finally {
      button.disabled = false;
    }
  };
  const button = h("button", { type: "button", class: "quiet", onclick: download }, "Export CSV");
  return button;
}
