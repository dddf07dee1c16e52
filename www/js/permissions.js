// The caller's rights. A button for a forbidden action is disabled, and its tooltip names the missing right.
import { get } from "./api.js";

const NAMES = { admin: "admin", write_flows: "flows: write", write_keys: "keys: write", write_sticks: "sticks: write" };
let caller = null;

/** Asks the node for the caller's name and rights; null: the node does not report them. */
export async function learnRights() {
  caller = await get("/v1/login").catch(() => null);
  return caller;
}

/** Whether the caller has a right. Older nodes do not report rights, so every action is tried there. */
export const allows = (right) => caller?.may?.[right] !== false;

/** Whether the caller lacks any right. */
export const isLimited = () => !Object.keys(NAMES).every(allows);

/** The prefixes of the keys that a caller may read who may not read all. */
export const ownPrefixes = () => (caller?.rights ?? []).flatMap((right) => /^keys: (?:read|write) (.+)$/.exec(right)?.[1] ?? []);

export const nameOfCaller = () => caller?.name ?? "";

/** The tooltip that `enable` last set on each button for a missing right. */
const denials = new WeakMap();

/** Enables a button if the action `isPossible` and the caller has the right for it. */
export function enable(button, isPossible, right) {
  const isAllowed = allows(right);
  button.disabled = !isPossible || !isAllowed;
  if (!isAllowed) {
    button.title = `${nameOfCaller() || "You"} may not do this: it needs the right “${NAMES[right]}”.`;
    denials.set(button, button.title);
  } else if (button.title === denials.get(button)) button.title = "";
}
