// The button for login and logout. Callers who have logged in can log out; callers without a token can log in.
import { call } from "./api.js";
import { byId, setText } from "./dom.js";
import { learnRights } from "./permissions.js";

/** The address of the login page, which leads back to the present view. */
export const loginAddress = () => `/login${location.hash}`;

async function logOut() {
  await call("DELETE", "/v1/login").catch(() => null);
  location.reload();
}

export async function showSession() {
  const who = await learnRights();
  if (!who || who.shown_by === "not asked" || who.shown_by === "certificate") return;
  const button = byId("session");
  const isKnown = who.shown_by === "token";
  setText(button, isKnown ? "Log out" : "Log in");
  button.title = isKnown ? `${who.name}: ${who.rights.join(", ")}` : "";
  button.hidden = false;
  button.addEventListener("click", () => (isKnown ? logOut() : location.assign(loginAddress())));
}
