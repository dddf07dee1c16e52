// Login and logout button. It offers logout to users with a session, and login to anonymous users.
import { requestJson } from "./api.js";
import { byId, setText, toast } from "./dom.js";
import { loadPermissions } from "./permissions.js";

/** Returns the URL of the login page, which redirects back to the current view. */
export const loginUrl = () => `/login${location.hash}`;

async function logOut() {
  try {
    await requestJson("DELETE", "/v1/login");
    location.reload();
  } catch (error) {
    toast(`You are still logged in. ${error.message}`, "bad");
  }
}

export async function showSession() {
  const principal = await loadPermissions();
  if (!principal || principal.shown_by === "not asked" || principal.shown_by === "certificate") return;
  const button = byId("session");
  const isLoggedIn = principal.shown_by === "token";
  setText(button, isLoggedIn ? "Log out" : "Log in");
  button.title = isLoggedIn ? `${principal.name}: ${principal.rights.join(", ")}` : "";
  button.hidden = false;
  button.addEventListener("click", () => (isLoggedIn ? logOut() : location.assign(loginUrl())));
}
