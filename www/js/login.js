// Exchanges an access token for a session. The token is never placed in a URL or in storage that scripts can read.

const { document } = globalThis;
const form = document.getElementById("login");
const token = document.getElementById("token");
const errorMessage = document.getElementById("login-error");

async function logIn() {
  const response = await fetch("/v1/login", {
    method: "POST",
    body: JSON.stringify({ token: token.value }),
    headers: { "Content-Type": "application/json", "X-Requested-With": "XMLHttpRequest" },
    cache: "no-store",
  });
  if (response.ok) return "";
  const payload = await response.json().catch(() => ({}));
  if (response.status === 401) return response.headers.get("Rocinante-Reason") === "ACCESS_EXPIRED" ? payload.error.message : "Invalid access token.";
  return payload.error?.message ?? `The node returned HTTP status ${response.status}.`;
}

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  const text = await logIn().catch(() => "This node is not responding.");
  errorMessage.hidden = !text;
  errorMessage.textContent = text;
  if (text) {
    token.select();
    return;
  }
  token.value = "";
  if (location.pathname === "/login") location.replace(`/${location.hash}`);
  else location.reload();
});
