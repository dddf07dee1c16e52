// Client for this node's public REST API. The web UI uses no other interface.
export class ApiError extends Error {
  constructor(status, code, message, reason = "") {
    super(message);
    Object.assign(this, { status, code, reason });
  }
}

const TIMEOUT_MS = 10_000;

/**
 * Stops the node from sending a password challenge after the session has expired. The browser might otherwise open its
 * own login dialog on top of the UI.
 */
const XHR_HEADERS = { "X-Requested-With": "XMLHttpRequest" };

async function send(method, path, { body, headers = {}, timeoutMs = TIMEOUT_MS } = {}) {
  let response;
  try {
    response = await fetch(path, {
      method,
      body,
      headers: { ...XHR_HEADERS, ...headers },
      cache: "no-store",
      credentials: "same-origin", // sends the session cookie if the node requires a login
      signal: AbortSignal.timeout(timeoutMs),
    });
  } catch (error) {
    throw new ApiError(0, "UNREACHABLE", error.name === "TimeoutError" ? "Request timed out" : "This node is not responding");
  }
  if (response.ok) return response;
  const payload = await response.json().catch(() => ({}));
  const failure = payload.error ?? { code: "UNKNOWN", message: `HTTP status ${response.status}` };
  throw new ApiError(response.status, failure.code, failure.message.replace(/`([^`]*)`/g, "“$1”"), response.headers.get("Rocinante-Reason"));
}

/** Sends a request and returns the JSON body of the response. Throws ApiError. */
export async function requestJson(method, path, options) {
  const response = await send(method, path, options);
  try {
    return await response.json();
  } catch {
    throw new ApiError(0, "UNREACHABLE", "This node's response is incomplete");
  }
}

export const get = (path) => requestJson("GET", path);
export const post = (path, value = {}, options = {}) =>
  requestJson("POST", path, { body: JSON.stringify(value), headers: { "Content-Type": "application/json" }, ...options });

export function queryString(parameters) {
  const search = new URLSearchParams();
  for (const [name, value] of Object.entries(parameters)) {
    for (const item of Array.isArray(value) ? value : [value]) {
      if (item !== "" && item !== null && item !== undefined) search.append(name, item);
    }
  }
  const text = search.toString();
  return text ? `?${text}` : "";
}

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Decodes a key or value from its JSON representation to bytes. */
export function toBytes(text, encoding) {
  if (encoding !== "base64") return new TextEncoder().encode(text);
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

/** Appends `name` (bytes) to a path. Percent-encodes all special bytes, so that the name stays one path segment. */
export function bytePath(prefix, name) {
  let path = prefix;
  for (const byte of name) {
    const character = String.fromCharCode(byte);
    path += /[A-Za-z0-9_~-]/.test(character) ? character : `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
  }
  return path;
}

/** Returns the URL of a key, with an optional flag. Browsers remove the keys "." and ".." from a path, even if encoded. */
export function keyPath(key, flag = "") {
  const path = bytePath("/v1/kv/", toBytes(key.key, key.key_encoding));
  const dots = /^\/v1\/kv\/((?:%2E){1,2})$/.exec(path)?.[1];
  const query = [dots && `literal=${dots}`, flag].filter(Boolean).join("&");
  return `${dots ? "/v1/kv/" : path}${query && `?${query}`}`;
}

/** Returns the revision of the key's last write according to this node, or 0 if the key does not exist. */
export async function fetchRevision(key) {
  try {
    const response = await send("HEAD", keyPath(key, "serializable"));
    return Number.parseInt(response.headers.get("ETag").replaceAll('"', ""), 10);
  } catch (error) {
    if (error.status === 404) return 0;
    throw error;
  }
}

/** Formats a key for display. Unprintable bytes of a binary key are escaped as \xNN. */
export function keyName(key) {
  if (key.key_encoding !== "base64") return key.key;
  return [...toBytes(key.key, "base64")].map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, "0")}`))
    .join("");
}

/** Decodes bytes losslessly as UTF-8. Returns null if they are invalid UTF-8 or contain a NUL byte. */
export function decodeText(bytes) {
  try {
    const text = decoder.decode(bytes);
    return text.includes("\0") ? null : text;
  } catch {
    return null;
  }
}
