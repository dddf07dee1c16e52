// Light and dark themes. The UI follows the system theme until the user selects one.

const { document, matchMedia } = globalThis;
const root = document.documentElement;
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

function isDark() {
  return root.dataset.theme ? root.dataset.theme === "dark" : prefersDark.matches;
}

export function initTheme(button) {
  const updateButton = () => button.setAttribute("aria-pressed", String(isDark()));
  button.addEventListener("click", () => {
    root.dataset.theme = isDark() ? "light" : "dark";
    try {
      localStorage.setItem("rocinante-theme", root.dataset.theme);
    } catch {
      // Storage is unavailable, so the selection lasts only for this visit.
    }
    updateButton();
  });
  prefersDark.addEventListener("change", updateButton);
  updateButton();
}
