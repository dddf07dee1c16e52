// Applies the saved theme before the first paint to avoid a flash of the wrong theme. See also theme.js.
(() => {
  try {
    const saved = localStorage.getItem("rocinante-theme");
    if (saved === "light" || saved === "dark") globalThis.document.documentElement.dataset.theme = saved;
  } catch {
    // Storage is unavailable (private mode), so use the system theme.
  }
})();
