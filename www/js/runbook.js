// Shows a section of the manual in a dialog. The node serves the manual, so this works without internet access.
import { showDialog } from "./dialog.js";
import { h } from "./dom.js";

const pageCache = new Map();

async function fetchPage(name) {
  if (!pageCache.has(name)) {
    const response = await fetch(`docs/${name}`, { credentials: "same-origin" });
    if (!response.ok) throw new Error("The manual is not installed on this node.");
    pageCache.set(name, await response.text());
  }
  return pageCache.get(name);
}

/** Handles a click on a link to the manual. */
export function openRunbook(event) {
  const [, name, anchor] = /docs\/([\w.-]+)#?(.*)$/.exec(event.currentTarget.getAttribute("href"));
  event.preventDefault();
  show(name, decodeURIComponent(anchor));
}

async function show(name, anchor) {
  const content = h("div", { class: "runbook" });
  let title = h("h2", {}, "Runbook");
  const navigate = async (page, targetAnchor) => {
    try {
      const section = findSection(await fetchPage(page), targetAnchor);
      content.replaceChildren(...render(section.lines, page, navigate));
      title.textContent = section.title;
      content.scrollTop = 0;
    } catch (error) {
      content.replaceChildren(h("p", {}, error.message));
    }
  };
  const closed = showDialog({ title: "Runbook", content: [content], isWide: true });
  title = content.parentElement.querySelector("h2");
  navigate(name, anchor);
  await closed;
}

/** Returns the anchor of a heading, as used by the links in the manual. */
export const slug = (heading) => heading.replace(/\[([^\]]*)\]\([^)]*\)/g, "$1").toLowerCase().replace(/[^\p{L}\p{N}_\- ]/gu, "").replaceAll(" ", "-");

/** Returns {title, lines} of the section with this anchor, or of the entire page if there is no such section. */
export function findSection(text, anchor) {
  const lines = text.split("\n");
  let isInCode = false; // a comment in a code block looks like a heading
  const levels = lines.map((line) => {
    if (line.startsWith("```")) isInCode = !isInCode;
    return isInCode ? 0 : /^(#{1,6}) /.exec(line)?.[1].length ?? 0;
  });
  const first = lines.findIndex((line, index) => levels[index] && slug(line.replace(/^#+ /, "")) === anchor);
  if (first < 0) return { title: lines[0].replace(/^#+ /, ""), lines: lines.slice(1) };
  const length = levels.slice(first + 1).findIndex((level) => level && level <= levels[first]);
  return { title: lines[first].replace(/^#+ /, ""), lines: lines.slice(first + 1, length < 0 ? undefined : first + 1 + length) };
}

/** Renders the subset of Markdown that the manual uses. */
function render(lines, page, navigate) {
  const renderText = (line) => renderInline(line, page, navigate);
  const blocks = [];
  let position = 0;
  const takeWhile = (predicate) => {
    const taken = [];
    while (position < lines.length && predicate(lines[position])) taken.push(lines[position++]);
    return taken;
  };
  while (position < lines.length) {
    const line = lines[position];
    if (!line.trim()) position += 1;
    else if (line.startsWith("#")) blocks.push(h("h3", {}, ...renderText(lines[position++].replace(/^#+ /, ""))));
    else if (line.startsWith("```")) {
      position += 1;
      blocks.push(h("pre", {}, takeWhile((next) => !next.startsWith("```")).join("\n")));
      position += 1;
    } else if (line.startsWith("    ")) {
      blocks.push(h("pre", {}, takeWhile((next) => next.startsWith("    ") || !next.trim()).map((next) => next.slice(4)).join("\n").trimEnd()));
    } else if (line.startsWith("|")) blocks.push(renderTable(takeWhile((next) => next.startsWith("|")), renderText));
    else if (/^(- |\d+\. )/.test(line)) {
      blocks.push(renderList(takeWhile((next) => /^(- |\d+\. |\s)/.test(next) || (!next.trim() && /^\s+\S/.test(lines[position + 1] ?? ""))), renderText));
    } else blocks.push(h("p", {}, ...renderText(takeWhile((next) => next.trim() && !/^(#|\||```|- |\d+\. )/.test(next)).join(" "))));
  }
  return blocks;
}

function renderTable(lines, renderText) {
  const cells = (line) => line.replace(/^\||\|$/g, "").split(/(?<!\\)\|/).map((cell) => cell.trim());
  const [head, , ...rows] = lines;
  const names = cells(head);
  return h(
    "table",
    {},
    names.some(Boolean) ? h("thead", {}, h("tr", {}, ...names.map((name) => h("th", { scope: "col" }, ...renderText(name))))) : null,
    h("tbody", {}, ...rows.map((row) => h("tr", {}, ...cells(row).map((cell) => h("td", {}, ...renderText(cell)))))),
  );
}

function renderList(lines, renderText) {
  const isOrdered = /^\d/.test(lines[0]);
  const items = [];
  let fenceIndent = -1;
  for (const line of lines) {
    if (/^ +```/.test(line)) fenceIndent = fenceIndent < 0 ? line.indexOf("`") : -1;
    else if (fenceIndent >= 0) items.at(-1)[1].push(line.slice(fenceIndent));
    else if (/^(- |\d+\. )/.test(line)) items.push([[line.replace(/^(- |\d+\. )/, "")], []]);
    else if (/^ {7}/.test(line)) items.at(-1)[1].push(line.slice(7));
    else if (line.trim()) items.at(-1)[0].push(line.trim());
  }
  return h(
    isOrdered ? "ol" : "ul",
    {},
    ...items.map(([textLines, code]) => h("li", {}, ...renderText(textLines.join(" ")), code.length ? h("pre", {}, code.join("\n")) : null)),
  );
}

function renderInline(line, page, navigate) {
  const nodes = [];
  for (const [match, code, bold, label, target] of line.matchAll(/`([^`]+)`|\*\*([^*]+)\*\*|\[([^\]]+)\]\(([^)]+)\)|[^`*[]+|[`*[]/g)) {
    if (code) nodes.push(h("code", {}, code));
    else if (bold) nodes.push(h("strong", {}, bold));
    else if (target) nodes.push(renderLink(label, target, page, navigate));
    else nodes.push(match);
  }
  return nodes;
}

/** Renders a link within the manual. External links become plain text. */
function renderLink(label, target, page, navigate) {
  const [path, anchor = ""] = target.split("#");
  const isManual = (page.includes("/") ? /^(\.\.\/)?[\w-]+\.md$/ : /^([\w-]+\/)?[\w-]+\.md$/).test(path);
  if (path && !isManual) return label.replaceAll("`", "");
  const name = path ? new URL(path, `http://manual/${page}`).pathname.slice(1) : page;
  return h("button", { type: "button", class: "textlink", onclick: () => navigate(name, anchor) }, label.replaceAll("`", ""));
}
