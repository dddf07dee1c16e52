// Saves a list as a CSV file, all of its pages. The browser makes the file from the node's answers.
import { h, toast } from "./dom.js";
import { count } from "./format.js";

const ROWS_MAX = 100_000;
/**
 * The positions at which a spreadsheet could see the start of a formula. It may trim spaces, and if it splits at
 * semicolons or tabs it ignores our quotes, so a cell can also start after one of these or after a line break.
 */
const FORMULA = /^(?=[\t\r])|(?<=^|[;\t\r\n])(?=(?:[^\S\t\r\n]|")*[=+\-@])/g;

function cell(value) {
  const text = typeof value === "string" ? value.replace(FORMULA, "'") : String(value ?? "");
  return /[",;\t\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

/**
 * A button that saves `<name>.csv`. `read(cursor)` returns a page as {things, cursor}. `columns` has the function of each
 * column, which returns the value of a thing.
 */
export function csvButton(name, columns, read) {
  const save = async () => {
    button.disabled = true;
    const rows = [Object.keys(columns)];
    let cursor = "";
    try {
      do {
        const page = await read(cursor);
        ({ cursor } = page);
        for (const thing of page.things) rows.push(Object.values(columns).map((of) => of(thing)));
      } while (cursor && rows.length <= ROWS_MAX);
      const url = URL.createObjectURL(new Blob([rows.map((row) => `${row.map(cell).join(",")}\r\n`).join("")], { type: "text/csv" }));
      h("a", { href: url, download: `${name}.csv` }).click();
      setTimeout(() => URL.revokeObjectURL(url), 60_000); // the browser may still read it
      const number = count(rows.length - 1);
      toast(cursor ? `Saved the first ${number}. A narrower filter saves the others.` : `Saved ${number}.`);
    } catch (error) {
      toast(error.message, "bad");
    } finally {
      button.disabled = false;
    }
  };
  const button = h("button", { type: "button", class: "quiet", onclick: save }, "Save as CSV");
  return button;
}
