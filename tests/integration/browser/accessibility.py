"""Scripts that list the elements of a page that are hard to read or to operate."""

FIND_LOW_CONTRAST_TEXT = """
const luminance = (color) => {
  const linear = (v) => (v <= 0.03928 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4);
  const [r, g, b] = color.match(/[\\d.]+/g).map((v) => linear(v / 255));
  return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
const ground = (element) => {
  for (let e = element; e; e = e.parentElement) {
    const color = getComputedStyle(e).backgroundColor;
    if (!color.startsWith("rgba(0, 0, 0, 0")) return color;
  }
};
return [...document.querySelectorAll("body *")].filter((e) =>
  e.checkVisibility() && !e.disabled && [...e.childNodes].some((n) => n.nodeType === 3 && n.data.trim())).map((e) => {
  const [one, two] = [luminance(getComputedStyle(e).color), luminance(ground(e))].sort((a, b) => b - a);
  return [((one + 0.05) / (two + 0.05)), (e.innerText ?? e.textContent).slice(0, 30), e.className];
}).filter(([ratio]) => ratio < 4.5);
"""
FIND_UNLABELED_CONTROLS = """
return [...document.querySelectorAll("button, input, select, textarea, a")].filter((e) => e.checkVisibility() &&
  !(e.innerText?.trim() || e.getAttribute("aria-label") || e.labels?.length)).map((e) => e.outerHTML.slice(0, 80));
"""


FIND_SMALL_TEXT = """
return [...document.querySelectorAll("body *")].filter((e) => e.checkVisibility() && !e.closest("svg") &&
  [...e.childNodes].some((n) => n.nodeType === 3 && n.data.trim()) && parseFloat(getComputedStyle(e).fontSize) < 12
).map((e) => [getComputedStyle(e).fontSize, e.innerText.slice(0, 30), e.className]);
"""
