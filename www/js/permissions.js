// Permissions of the current user. Buttons for forbidden actions are disabled, with the missing permission as tooltip.
import { get } from "./api.js";

const PERMISSION_LABELS = {
  admin: "admin",
  write_flows: "flows: write",
  write_sessions: "sessions: write",
  write_backends: "backends: write",
  write_keys: "keys: write",
  write_sticks: "sticks: write",
  failover: "failover",
};
let principal = null;

/** Fetches the user's name and permissions. Returns null if the node does not report them. */
export async function loadPermissions() {
  principal = await get("/v1/login").catch(() => null);
  return principal;
}

/** Returns whether the user has a permission. If the permissions could not be loaded, all actions are offered. */
export const hasPermission = (permission) => principal?.may?.[permission] !== false;

/** Returns whether the user lacks any permission. */
export const isRestricted = () => !Object.keys(PERMISSION_LABELS).every(hasPermission);

/** Returns the key prefixes that a user with prefix-scoped permissions may read. */
export const readablePrefixes = () => (principal?.rights ?? []).flatMap((permission) => /^keys: (?:read|write) (.+)$/.exec(permission)?.[1] ?? []);

export const principalName = () => principal?.name ?? "";

/** The "permission denied" tooltip that `setEnabled` last set on each button. */
const denials = new WeakMap();

/** Enables a button if the action is available and the user has the permission for it. `service` is that of a backend. */
export function setEnabled(button, isAvailable, permission, service = "") {
  const isAllowed = hasPermission(permission) && (!service || (principal?.backend_services?.includes(service) ?? true));
  button.disabled = !isAvailable || !isAllowed;
  if (!isAllowed) {
    button.title = `Permission denied${principalName() ? ` for ${principalName()}` : ""}: requires “${PERMISSION_LABELS[permission]}${
      service && ` ${service}`
    }”.`;
    denials.set(button, button.title);
  } else if (button.title === denials.get(button)) button.title = "";
}
