// The address of each view is after the `#`, because the paths before it belong to the API.

import { shortId } from "./format.js";
import { serviceOf, state } from "./state.js";

/** `#/bundles/shop/logs?search=x` has the parts `bundles`, `shop` and `logs`. */
export function route() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  // Unlike decodeURIComponent, this does not fail on a malformed address.
  const decode = (/** @type {string} */ part) => new URLSearchParams(`part=${part}`).get("part") ?? "";
  return { path, parts: path.split("/").map(decode), query: new URLSearchParams(query) };
}

/** @param {string} name */
export const queryValue = (name) => route().query.get(name) ?? "";

/**
 * Keeps a filter in the address, without a new entry in the history.
 * @param {string} name
 * @param {string} value
 */
export function setQueryValue(name, value) {
  const { path, query } = route();
  if (value) query.set(name, value);
  else query.delete(name);
  location.replace(`#/${path}${query.size ? `?${query}` : ""}`);
}

/** @param {string} name */
export const projectHref = (name, tab = "") => `#/projects/${name}${tab && `/${tab}`}`;

/** @param {string} project @param {string} service */
export const serviceHref = (project, service, tab = "") => `#/services/${project}-${service}${tab && `/${tab}`}`;

/** A release of a service has no page of its own. @param {string} id */
export function bundleHref(id, tab = "") {
  const service = serviceOf(state.bundles.get(id));
  return service ? serviceHref(service.project.name, service.name, tab) : `#/bundles/${shortId(id)}${tab && `/${tab}`}`;
}

/** @param {string} key */
export const nodeHref = (key) => `#/nodes/${key.slice(0, 7)}`;

/** @param {string} id */
export const rolloutHref = (id) => `#/rollouts/${id}`;
