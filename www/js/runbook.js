// Shows a section of the manual in a dialog. The node serves the manual, so this works without internet access.
import { showDialog } from "./dialog.js";
import { h } from "./dom.js";

const { DOMParser } = globalThis;

/** Returns the blocks of a page, which the node renders from Markdown. */
async function fetchBlocks(name) {
  const response = await fetch(`docs/${name}?html`, { credentials: "same-origin" });
  if (!response.ok) throw new Error("The manual is not installed on this node.");
  return [...new DOMParser().parseFromString(await response.text(), "text/html").body.children];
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
      const [heading, ...blocks] = findSection(await fetchBlocks(page), targetAnchor);
      title.textContent = heading.textContent;
      content.replaceChildren(...blocks);
      for (const link of content.querySelectorAll("a")) link.replaceWith(renderLink(link, page, navigate));
      for (const subheading of content.querySelectorAll("h2")) subheading.replaceWith(h("h3", {}, subheading.textContent));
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
const slug = (heading) => heading.textContent.toLowerCase().replace(/[^\p{L}\p{N}_\- ]/gu, "").replaceAll(" ", "-");

const headingLevel = (block) => Number(/^H(\d)$/.exec(block.tagName)?.[1] ?? Infinity);

/** Returns the heading with this anchor and the blocks of its section, or the entire page if there is no such heading. */
function findSection(blocks, anchor) {
  const first = Math.max(0, blocks.findIndex((block) => headingLevel(block) < Infinity && slug(block) === anchor));
  const end = blocks.findIndex((block, index) => index > first && headingLevel(block) <= headingLevel(blocks[first]));
  return blocks.slice(first, end < 0 ? undefined : end);
}

/** Renders a link within the manual. Other links become plain text. */
function renderLink(link, page, navigate) {
  const [path, anchor = ""] = link.getAttribute("href").split("#");
  const isManual = (page.includes("/") ? /^(\.\.\/)?[\w-]+\.md$/ : /^([\w-]+\/)?[\w-]+\.md$/).test(path);
  if (path && !isManual) return link.textContent;
  const name = path ? new URL(path, `http://manual/${page}`).pathname.slice(1) : page;
  return h("button", { type: "button", class: "textlink", onclick: () => navigate(name, anchor) }, link.textContent);
}
