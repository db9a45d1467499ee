// Control API client. Requests go to one node until it fails, then fail over to the next.

const KEY_ITEM = "conduct-session-key";
const SSO_ITEM = "conduct-sso-attempt";
const PROBE_TIMEOUT_MS = 3000;
const STANDBY_LOGIN_TIMEOUT_MS = 5000;
const CHANGE_TIMEOUT_MS = 30_000;

const standby = document.querySelector("meta[name=standby-nodes]")?.getAttribute("content") ?? "";

/** Origins of the node that served the page and of the standby nodes. */
export const origins = [location.origin, ...standby.split(" ").filter(Boolean)];
let current = 0;

export const currentOrigin = () => origins[current];

/** @param {string} [origin] Defaults to the next node. */
export function changeNode(origin) {
  current = origin ? origins.indexOf(origin) : (current + 1) % origins.length;
}

const sessionKey = () => localStorage.getItem(KEY_ITEM) ?? "none";

/** An error response from a node, with a human-readable message. */
export class ApiError extends Error {}

/**
 * @param {string} method
 * @param {string} path Relative to `/v2`.
 * @param {{json?: object, body?: FormData, headers?: Record<string, string>, signal?: AbortSignal, origin?: string}} options
 */
async function request(method, path, { json, body, headers, signal, origin = currentOrigin() } = {}) {
  const response = await fetch(`${origin}/v2${path}`, {
    method,
    signal,
    credentials: "include",
    body: json ? JSON.stringify(json) : body,
    headers: {
      // The session key, which is required in addition to the cookie.
      "Conduct-Console": sessionKey(),
      ...(json && { "Content-Type": "application/json" }),
      ...headers,
    },
  }).catch((cause) => {
    const caveat = method === "GET" || path === "/login" ? "" : "; the change may still have taken effect";
    throw new Error(`${new URL(origin).hostname} is not responding${caveat}`, { cause });
  });
  if (!response.ok) throw new ApiError((await response.text()).trim());
  return response;
}

/** @type {(...parameters: Parameters<typeof request>) => Promise<any>} */
const call = async (...parameters) => (await request(...parameters)).json();

/**
 * Reads a response line by line. Fails if nothing arrives for `idleTimeoutMs`.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {number} idleTimeoutMs
 * @param {(line: string) => void} onLine
 */
async function readLines(path, signal, idleTimeoutMs, onLine) {
  const idle = new AbortController();
  const startTimer = () => setTimeout(() => idle.abort(), idleTimeoutMs);
  let timer = startTimer();
  try {
    const response = await request("GET", path, { signal: AbortSignal.any([signal, idle.signal]) });
    const reader = /** @type {ReadableStream} */ (response.body).pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let read = await reader.read(); !read.done; read = await reader.read()) {
      const lines = read.value.split("\n");
      lines[0] = rest + lines[0];
      rest = lines.pop() ?? "";
      lines.forEach(onLine);
      clearTimeout(timer);
      timer = startTimer();
    }
    return response;
  } finally {
    clearTimeout(timer);
  }
}

/**
 * Follows an event stream until it closes. `EventSource` is unsuitable: it cannot send headers or
 * detect an unresponsive node. Heartbeats have neither a name nor data.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {number} idleTimeoutMs
 * @param {(name: string, data: any) => void} onFrame
 */
function follow(path, signal, idleTimeoutMs, onFrame) {
  let [name, data] = ["", ""];
  return readLines(path, signal, idleTimeoutMs, (line) => {
    if (line.startsWith("event:")) name = line.slice("event:".length);
    if (line.startsWith("data:")) data = line.slice("data:".length);
    if (line !== "") return;
    onFrame(name, data && JSON.parse(data));
    [name, data] = ["", ""];
  });
}

// Sessions

/** @returns {Promise<Api.LoginState>} */
export const loginState = (origin = currentOrigin()) =>
  call("GET", "/login", { origin, signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) });

/**
 * Logs in on all nodes at once, because the page does not keep the token.
 * @param {string} credentials A token, or the full credentials printed by `conduct token create`.
 */
export async function logIn(credentials) {
  const token = credentials.trim().split(/[@#]/)[0];
  if (!/^[\w.-]+$/.test(token)) throw new Error("this is not a token; was all of it copied?");
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const headers = { Authorization: `Bearer ${token}`, "Conduct-Console": key };
  await call("POST", "/login", { headers });
  localStorage.setItem(KEY_ITEM, key);
  // An unreachable standby node does not fail the login, but is unavailable for failover later.
  const [others, signal] = [origins.filter((origin) => origin !== currentOrigin()), AbortSignal.timeout(STANDBY_LOGIN_TIMEOUT_MS)];
  await Promise.allSettled(others.map((origin) => call("POST", "/login", { headers, origin, signal })));
}

/** @type {() => Promise<Api.SsoStatus>} */
export const ssoStatus = () => call("GET", "/oidc/sso");

const redirectUri = `${location.origin}/`;

/** Navigates to the single sign-on provider. Only this tab can finish the login. */
export async function startSso() {
  /** @type {Api.SsoAttempt} */
  const { url, state, verifier } = await change("POST", "/oidc/sso/start", { redirectUri });
  sessionStorage.setItem(SSO_ITEM, JSON.stringify({ state, verifier, hash: location.hash }));
  location.assign(url);
}

/** Logs in with the code that the provider put in the URL, and restores the original route. */
export async function finishSso() {
  const query = new URLSearchParams(location.search);
  const { state, verifier, hash = "" } = JSON.parse(sessionStorage.getItem(SSO_ITEM) ?? "{}");
  sessionStorage.removeItem(SSO_ITEM);
  history.replaceState(null, "", `/${hash}`);
  if (query.get("state") !== state) throw new Error("this login was not started in this tab; try again");
  const code = query.get("code");
  if (!code) throw new Error(`the provider rejected the login: ${query.get("error_description") ?? query.get("error")}`);
  const { credentials } = await change("POST", "/oidc/sso/login", { redirectUri, verifier, code });
  await logIn(credentials);
}

export async function logOut() {
  const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS);
  await Promise.allSettled(origins.map((origin) => call("DELETE", "/login", { origin, signal })));
  // Deleting the key also makes sessions on unreachable nodes unusable.
  localStorage.removeItem(KEY_ITEM);
}

// Queries

/** @type {(signal: AbortSignal, onFrame: Parameters<typeof follow>[3]) => Promise<unknown>} */
export const followOverview = (signal, onFrame) => follow("/overview", signal, 4000, onFrame);

/** @typedef {`${"projects" | "specs" | "bundles" | "members"}/${string}`} Resource */

/** @type {(of: Resource, filter: Record<string, string>, signal: AbortSignal, onFrame: Parameters<typeof follow>[3]) => Promise<unknown>} */
export const followLogs = (of, filter, signal, onFrame) =>
  follow(`/${of}/logs?${new URLSearchParams({ ...filter, follow: "true", count: "100" })}`, signal, 12_000, onFrame);

/** @type {(bundleId?: string) => Promise<Api.EventLine[]>} */
export const events = (bundleId) => call("GET", `${bundleId ? `/bundles/${bundleId}` : ""}/events?count=100`);

/** @type {() => Promise<Api.Bundle[]>} */
export const bundles = () => call("GET", "/bundles");

/** @type {(id: string) => Promise<Api.Diagnosis>} */
export const diagnose = (id) => call("GET", `/specs/${id}/why`);

/** @type {(id: string) => Promise<Api.Variable[]>} */
export const environment = (id) => call("GET", `/specs/${id}/environment`);

/** @type {() => Promise<Api.NodeLoss[]>} */
export const nodeLosses = () => call("GET", "/node-losses");

/** @type {() => Promise<Api.NodeUsage[]>} */
export const usage = () => call("GET", "/usage");

/** @type {(of: Resource, period: string) => Promise<Api.UsagePoint[]>} */
export const usageHistory = (of, period) => call("GET", `/${of}/usage?period=${period}`);

/** @type {() => Promise<Api.Schedule[]>} */
export const schedules = () => call("GET", "/schedules");

/** @type {(project: string, filter: Record<string, string>) => Promise<Api.LogHistory>} */
export const logHistory = (project, filter) => call("GET", `/projects/${project}/log-history?${new URLSearchParams(filter)}`);

/** @type {() => Promise<Api.OffsiteBackup>} */
export const offsiteBackup = () => call("GET", "/offsite-backup");

/** @type {() => Promise<Api.StateSnapshot[]>} */
export const stateSnapshots = () => call("GET", "/state/snapshots");

/** @type {() => Promise<Api.Domain[]>} */
export const domains = () => call("GET", "/domains");

/** @type {() => Promise<Api.FloatingIpInfo[]>} */
export const floatingIps = () => call("GET", "/floating-ips");

/** @type {() => Promise<Api.SecretInfo[]>} */
export const secrets = () => call("GET", "/secrets");

/** @type {(id: string) => Promise<Api.RolloutTraffic>} */
export const traffic = (id) => call("GET", `/rollouts/${id}/traffic`);

/** @param {string} id */
export const conf = async (id) => (await request("GET", `/specs/${id}`, { headers: { Accept: "application/hocon" } })).text();

/** @param {string} id */
export const configurationArchive = async (id) => (await request("GET", `/specs/${id}/configuration`)).blob();

/**
 * Streams audit log entries. Returns whether the node's log is complete.
 * @param {Date} since
 * @param {AbortSignal} signal
 * @param {(entry: Api.AuditEntry) => void} onEntry
 */
export async function readAudit(since, signal, onEntry) {
  const response = await readLines(`/audit?since=${since.toISOString()}`, signal, 20_000, (line) => onEntry(JSON.parse(line)));
  return !response.headers.has("conduct-incomplete");
}

// Mutations

/** @type {(method: string, path: string, json?: object) => Promise<any>} */
const change = (method, path, json) => call(method, path, { json, signal: AbortSignal.timeout(CHANGE_TIMEOUT_MS) });

/** @type {(id: string, count: number) => Promise<Api.Accepted>} */
export const scale = (id, count) => change("PUT", `/bundles/${id}?scale=${count}`);

/** @type {(id: string) => Promise<Api.Accepted>} */
export const unload = (id) => change("DELETE", `/bundles/${id}`);

/** @type {(project: string, json: Api.ProjectChange) => Promise<Api.ProjectRelease>} */
export const changeProject = (project, json) => change("POST", `/projects/${project}/changes`, json);

/** @type {(project: string, to: number) => Promise<Api.ProjectRelease>} */
export const rollBack = (project, to) => change("POST", `/projects/${project}/rollback`, { to });

/** @type {(project: string, before: number) => Promise<unknown>} */
export const rollBackWithData = (project, before) => change("POST", `/projects/${project}/rollback`, { withData: true, before });

/** @type {(json: Partial<Api.RolloutStart>) => Promise<Api.Rollout>} */
export const startRollout = (json) => change("POST", "/rollouts", json);

/** @type {(id: string, action: Api.RolloutAction) => Promise<Api.Rollout>} */
export const changeRollout = (id, action) => change("POST", `/rollouts/${id}`, { action });

/** @type {(key: string, isDrained: boolean) => Promise<Api.Done>} */
export const setDrain = (key, isDrained) => change(isDrained ? "PUT" : "DELETE", `/members/${key}/drain`);

/** @type {(key: string) => Promise<Api.Done>} */
export const removeNode = (key) => change("PUT", `/members/${key}/revocation`);

/**
 * Uploads a bundle. Both file names must end with their digests.
 * @param {File} bundle
 * @param {File} [configuration]
 * @returns {Promise<Api.Accepted>}
 */
export function load(bundle, configuration) {
  const body = new FormData();
  // This field makes the node read bundle.conf from the archive instead of a separate part.
  body.append("bundleName", "");
  body.append("bundle", bundle);
  if (configuration) body.append("configuration", configuration);
  return call("POST", "/bundles", { body });
}

/**
 * Starts `sh` in an instance. The socket carries the frames that `docs/internals/protocol.md` describes.
 * @param {import("./state.js").Placed} placed
 * @param {{rows: number, columns: number}} terminal
 */
export function openShell({ bundle, instance }, terminal) {
  const query = new URLSearchParams({ instance: instance.instance, action: JSON.stringify({ exec: { command: ["sh"], terminal } }) });
  const url = `${currentOrigin().replace(/^http/, "ws")}/v2/specs/${bundle.bundleId}/session?${query}`;
  // The key is sent as a subprotocol: WebSockets cannot set headers, and URLs may be logged.
  const socket = new WebSocket(url, ["conduct-session", `conduct-console.${sessionKey()}`]);
  socket.binaryType = "arraybuffer";
  return socket;
}
